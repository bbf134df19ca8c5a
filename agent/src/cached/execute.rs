//! Executes a cached step: inputs laid out, sandbox, command, what it left.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::time::ClockId;
use nix::unistd::geteuid;
use steading_base::off_thread;
use steading_base::{format_error_chain, io_error};
use steading_cas::tree::{self, Materialize, Modes, Mtime};
use steading_cas::{Dir, Store, remove_tree};
use tokio_util::sync::CancellationToken;

use super::action::arguments;
use super::beside::left_beside;
use super::decoys::{Asked, Decoys};
use super::hidden::Hidden;
use super::history::{LAST_LOOK, clock_ns, tick_after};
use super::job_root::{is_disposable, is_from_host, read_settings};
use super::key::{Key, large};
use super::lack::lack;
use super::layer::{Copied, Made, Rest};
use super::path::rebased;
use super::result::replace_path;
use super::secrets::{self, Place, open_left};
use super::servers::{RunningJob, working_in};
use super::tee::Tee;
use super::{
    COMMAND_FILE_BYTES_MAX, COMMAND_FILES, CachedError, Context, Request, STEADING_DIR, SideEffects,
};
use crate::exec::workspace::{CONSTANT_REAL_HOME, EVENT_FILE, StepPaths, Workspace};
use crate::process::{Command, Exit, OutputSink};
use crate::sandbox::{
    Bind, HOME, OUTER_ABOVE_JOB, OUTER_ID, Running, SUB_COMMAND, Spec, Support, Unseen,
};

/// Files of the host's `/etc` that a step with network needs. They say how to reach
/// the network, not what is there, and are no part of the key.
const NETWORK_FILES: [&str; 4] = ["/etc/ssl", "/etc/ca-certificates", "/etc/pki", "/etc/gai.conf"];

/// Like [`NETWORK_FILES`], but the step gets the job's versions, which describe the job's network.
const RESOLVER_FILES: [&str; 2] = ["/etc/hosts", "/etc/resolv.conf"];

/// Variables of the agent's environment that a step with network gets, likewise.
pub(crate) const NETWORK_ENV: [&str; 18] = [
    "http_proxy",
    "https_proxy",
    "ftp_proxy",
    "all_proxy",
    "no_proxy",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
    "NO_PROXY",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    "PIP_CERT",
    "NODE_EXTRA_CA_CERTS",
    "GIT_SSL_CAINFO",
    "CARGO_HTTP_CAINFO",
    "CARGO_HTTP_PROXY",
];

/// What an execution left.
#[derive(Debug)]
pub(super) struct Executed {
    pub exit: Exit,
    pub log: PathBuf,
    pub made: Made,
    /// Where the outputs are.
    pub place: Place,
    pub effects: SideEffects,
    /// What this machine lacked, where that may be why it failed.
    pub lack: Option<&'static str>,
    pub running: Running,
    /// Its time was over, and what it left cannot be read: there is nothing in `made`.
    pub unreadable: bool,
    /// Its log is not whole.
    pub is_cut: bool,
}

/// Runs the command; its output goes to `log` as it comes.
pub(super) async fn execute(
    context: &mut Context<'_>,
    request: &Arc<Request>,
    key: &Arc<Key>,
    support: &Support,
    log: &mut dyn OutputSink,
    cancel: &CancellationToken,
) -> Result<Executed, CachedError> {
    let store = context.blobs.local().cloned().ok_or(steading_cas::BlobsError::NoStore)?;
    let own = store.clone();
    let enforced = support.is_enforced();
    if !enforced && !is_from_host(&request.workspace, context.scratch) {
        // Without a sandbox, the command runs in the job's namespaces.
        return Err(CachedError::Unseen("this machine cannot sandbox the step".to_owned()));
    }
    let job = RunningJob::new(context.supervisor.id(), request.workspace.namespaces());
    let owner = if enforced { outer_user(request) } else { request.workspace.user() };
    let desk = Desk { dir: context.scratch.to_owned(), owner, closed: enforced };
    let (at, from, what, given) = (desk.clone(), store.clone(), key.clone(), request.clone());
    let (copied, decoys, hidden) = off_thread(move || at.lay_out(&from, &what, &given)).await?;
    let copied_ns = clock_ns(ClockId::CLOCK_REALTIME);
    let began_ns = tick_after(copied_ns).await.unwrap_or(copied_ns);

    let command = match support {
        Support::Enforced => {
            desk.sandboxed(context.program, job, request, key, context.platform.env())?
        }
        Support::Missing(_) => desk.bare(request, key, context.platform.env()),
    };
    let mut tee = Tee::new(&desk.path("log"), log)?;
    let exit = context.supervisor.run(command, &mut tee, cancel).await;
    tee.finish().map_err(io_error("write", desk.path("log")))?;
    let (exit, is_cut) = (exit?, tee.is_cut);
    let lack = lack(&exit, &desk.path("log"));
    if let Ok(why) = fs::read_to_string(desk.path("error")) {
        return Err(CachedError::Sandbox(why));
    }
    // By now it knows what the command masked.
    let search = request.secrets.search();
    let (at, what, support) = (desk.clone(), key.clone(), support.clone());
    let whole = request.spec.whole;
    let network = request.spec.network_max_age_s.is_some();
    let seen = request.workspace.step_paths().clone();
    let (results, given) = (own.clone(), request.history.given.clone());
    let left = off_thread(move || -> Result<_, CachedError> {
        given.take_back(&store, &search, exit.cancelled.then_some(LAST_LOOK));
        let running = match support.is_enforced() {
            true => Running::read(&at.path("left"), job.network().unwrap_or_else(std::process::id)),
            false => {
                let cut_short = working_in(job, &at.dir);
                Running { cut_short, ..Running::default() }
            }
        };
        let dir = at.path("workspace");
        // In this order: each looks at what the next one changes.
        let wanted = hidden.map(Hidden::asked).transpose().map_err(io_error("read", &at.dir))?;
        let wanted = wanted.flatten();
        let beside =
            if whole && at.closed { left_beside(&at.dir, &what, &seen, began_ns) } else { None };
        let mut asked = Asked::default();
        for decoys in decoys {
            let Asked { git, event } = decoys.clear().map_err(io_error("clear", &dir))?;
            asked = Asked { git: asked.git | git, event: asked.event | event };
        }
        let rest = Rest::of(&dir, &what, &copied, began_ns)?;
        let said: Vec<PathBuf> =
            COMMAND_FILES.iter().map(|(_, name)| at.path("commands").join(name)).collect();
        let said = (&*at.path("log"), &*said);
        let outputs = (dir.as_path(), &what.outputs);
        let place = Place::choose(&results, &at.path("store"), &search, outputs, said)?;
        let made = rest.capture(&place.store, whole.then(|| large(&results)))?;
        // What a later step masks of them goes, too, and the result with it.
        given.note_files(&made.outputs, &search);
        given.note_added(&made.added);
        let effects = at.effects(&seen.workspace)?;
        Ok((Made { asked, wanted, beside, ..made }, place, effects, running))
    })
    .await;
    let is_killed = exit.out_of_memory.is_some() && !exit.succeeded();
    let is_over = exit.timed_out || exit.cancelled || is_killed;
    let unreadable = left.is_err() && is_over;
    let (made, place, effects, running) = match left {
        // It had its time, and gets no other.
        Err(_) if is_over => {
            let place = Place { store: own, masked: true };
            (Made::default(), place, SideEffects::default(), Running::default())
        }
        left => left.map_err(|error| after(error, whole, network))?,
    };
    let log = desk.path("log");
    Ok(Executed { exit, log, made, place, effects, lack, running, unreadable, is_cut })
}

/// What it means that something that a command left cannot be had: a file that is closed, or has no
/// name in a tree.
fn after(error: CachedError, whole: bool, network: bool) -> CachedError {
    let error = match error {
        CachedError::Tree(error) => secrets::of_inputs(error, whole),
        error @ CachedError::Io(_) if whole => CachedError::Unfit(format_error_chain(&error)),
        error => error,
    };
    if network && error.is_harmless() {
        CachedError::Spent(format_error_chain(&error))
    } else {
        error
    }
}

/// The folder in which one execution is laid out.
#[derive(Debug, Clone)]
struct Desk {
    dir: PathBuf,
    /// Who the command is outside; none: the agent's own user.
    owner: Option<(u32, u32)>,
    /// Nobody gets in from outside: the command has a root of its own, and what earlier steps
    /// left running must not reach into it.
    closed: bool,
}

impl Desk {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn lay_out(
        &self,
        store: &Store,
        key: &Key,
        request: &Request,
    ) -> Result<(Copied, Vec<Decoys>, Option<Hidden>), CachedError> {
        remove_tree(&self.dir).map_err(io_error("clear", &self.dir))?;
        for (name, mode) in [
            // Passed through by a command that has no sandbox; what is private in it is 0600.
            ("", if self.closed { 0o700 } else { 0o711 }),
            ("root", 0o755),
            ("workspace", 0o755),
            ("home", 0o755),
            ("above", 0o755),
            ("home/.cargo", 0o755),
            ("home/.rustup", 0o755),
            ("temp", 0o755),
            ("tmp", 0o1777),
            ("steading", 0o755),
            ("steading/commands", 0o755),
            ("commands", 0o755),
        ] {
            let path = self.path(name);
            fs::create_dir_all(&path).map_err(io_error("create", &path))?;
            fs::set_permissions(&path, fs::Permissions::from_mode(mode))
                .map_err(io_error("set the permissions of", &path))?;
        }
        for (_, name) in COMMAND_FILES {
            let path = self.path("commands").join(name);
            fs::write(&path, b"").map_err(io_error("create", &path))?;
            self.give(&path)?;
        }
        // Given away when all is in them: an earlier step's process may run as their owner,
        // and put a link where a file is about to be written.
        for name in ["home/.cargo", "home/.rustup", "home", "above", "commands", "temp", "tmp"] {
            self.give(&self.path(name))?;
        }
        let event = self.path("steading").join(EVENT_FILE);
        let script = self.path("steading").join(&key.script_name);
        let readable = fs::Permissions::from_mode(0o644);
        // Who opens it is noticed.
        let about = request.workspace.event().map_err(io_error("read", &event))?;
        let text = crate::process::script_file(&request.shell, &request.script);
        for (path, text) in [(&event, &*about), (&script, text.as_bytes())] {
            let written = fs::write(path, text);
            let written = written.and_then(|()| fs::set_permissions(path, readable.clone()));
            written.map_err(io_error("write", path))?;
        }
        // Copies and not links into the store, because a step may append to its inputs.
        let options = Materialize {
            modes: Modes::All,
            mtime: Mtime::Each(&key.input_times),
            owner: self.owner,
            ..Materialize::WRITABLE
        };
        let workspace = self.path("workspace");
        tree::materialize(store, &key.inputs, &workspace, &options)?;
        for around in &key.around {
            let options = Materialize { mtime: Mtime::Each(&around.times), ..options };
            tree::materialize(store, &around.tree, &self.path(around.place), &options)?;
        }
        // Folders that tools are shown in are the step's own, like all that it finds there.
        let home = self.path("home");
        let binds = key.tools.binds.iter().map(|bind| bind.target.as_path());
        let settings = key.tools.settings.iter().map(|(path, _)| path.as_path());
        let of_job = key.tools_of_job.iter().map(|tool| tool.seen.as_path());
        let shown: Vec<&Path> = binds.chain(settings).chain(of_job).collect();
        for target in &shown {
            let target = mount_point(target);
            self.refuse_behind_link(&target, request.workspace.step_paths())?;
            let inside = target.strip_prefix(CONSTANT_REAL_HOME).ok().and_then(Path::parent);
            let Some(inside) = inside else { continue };
            Dir::open(&home)
                .and_then(|home| home.make_beneath(inside, self.owner))
                .map_err(io_error("create a mount point for tools in", &home))?;
        }
        let (inside, own) = (Path::new(&request.working_directory), request.workspace.dir());
        let place = own.canonicalize().map(|own| own.join(inside));
        // By no link, which would lead elsewhere here.
        if own.join(inside).canonicalize().is_ok_and(|real| place.is_ok_and(|place| place == real))
        {
            // Nothing that was declared may be in it.
            Dir::open(&workspace)
                .and_then(|workspace| workspace.make_beneath(inside, self.owner))
                .map_err(io_error("create the working directory in", &workspace))?;
        }
        for (at, tool) in key.tools_of_job.iter().enumerate() {
            let dir = self.path(&format!("path-{at}"));
            tree::materialize(store, &tool.tree, &dir, &Materialize::LOWER)?;
        }
        self.give(&workspace)?;
        let copied = Copied::look_at(&workspace, &key.input_folder, self.closed)
            .map_err(io_error("read", &workspace))?;
        // Where the kernel watches no more, nobody would know.
        let unknown = |error| {
            CachedError::Unseen(format!("cannot monitor whether the step uses Git: {error}"))
        };
        let git = key.git().map(|git| (git, self.path("git")));
        if let Some((git, copy)) = &git {
            fs::copy(git, copy).map_err(io_error("copy", git))?;
        }
        let git = git.as_ref().map(|(_, copy)| copy.as_path());
        let files = (git, Some(&*event));
        let mut placed =
            Decoys::place(&workspace, (&key.repositories, key.looks_at_each()), files, self.owner);
        if placed.is_err() && !request.spec.whole {
            placed = Ok(Decoys::blind());
        }
        let mut decoys = vec![placed.map_err(unknown)?];
        let others = key.around.iter().filter(|it| !it.repositories.is_empty());
        for around in others.filter(|_| !key.looks_at_each()) {
            let place = self.path(around.place);
            let placed =
                Decoys::place(&place, (&around.repositories, false), (None, None), self.owner);
            decoys.push(placed.map_err(unknown)?);
        }
        let hidden = Hidden::place(&request.workspace, &key.around, &shown, &self.dir, self.owner)
            .map_err(|error| {
                CachedError::Unseen(format!(
                    "cannot monitor which files the step accesses: {error}"
                ))
            })?;
        Ok((copied, decoys, hidden))
    }

    /// To the user that the command will be outside.
    fn give(&self, path: &Path) -> Result<(), CachedError> {
        match self.owner {
            Some((uid, gid)) => {
                Ok(chown(path, Some(uid), Some(gid))
                    .map_err(io_error("change the owner of", path))?)
            }
            None => Ok(()),
        }
    }

    fn sandboxed(
        &self,
        program: &[String],
        job: RunningJob,
        request: &Request,
        key: &Key,
        agent_env: &BTreeMap<String, String>,
    ) -> Result<Command, CachedError> {
        let network = request.spec.network_max_age_s.is_some();
        let seen = request.workspace.step_paths();
        let mut env = key.env.all.clone();
        let mut binds = vec![
            Bind::writable(self.path("home"), HOME),
            Bind::writable(self.path("temp"), &seen.temp),
            Bind::writable(self.path("tmp"), "/tmp"),
            Bind::writable(self.path("above"), seen.workspace.parent().unwrap_or(&seen.workspace)),
            Bind::read_only(self.path("steading"), STEADING_DIR),
            Bind::writable(self.path("commands"), format!("{STEADING_DIR}/commands")),
        ];
        binds.extend(key.tools.binds.iter().cloned());
        binds.extend(key.git().map(|git| Bind::read_only(self.path("git"), git)));
        let tools = key.tools_of_job.iter().enumerate();
        binds.extend(tools.map(|(at, tool)| tool.bind(self.path(&format!("path-{at}")))));
        let mut settings = key.tools.settings.clone();
        if network {
            settings.extend(RESOLVER_FILES.iter().map(PathBuf::from).filter_map(|path| {
                read_settings(&request.workspace, &path).map(|contents| (path, contents))
            }));
            let files = NETWORK_FILES.iter().filter(|path| Path::new(path).exists());
            for file in files {
                // What it shows besides the tools hides them.
                binds.retain(|bind| !bind.target.starts_with(file));
                binds.push(Bind::same(file));
            }
            for name in NETWORK_ENV {
                if let Some(value) = agent_env.get(name) {
                    env.entry(name.to_owned()).or_insert_with(|| value.clone());
                }
            }
        }
        for (index, (target, contents)) in settings.into_iter().enumerate() {
            let copy = self.path(&format!("settings-{index}"));
            fs::write(&copy, contents)
                .and_then(|()| fs::set_permissions(&copy, fs::Permissions::from_mode(0o644)))
                .map_err(io_error("write", &copy))?;
            binds.retain(|bind| bind.target != target);
            binds.push(Bind::read_only(copy, target));
        }
        let mut covers = key.tools.covers.clone();
        covers.iter_mut().for_each(|cover| cover.target = mount_point(&cover.target));
        binds.iter_mut().for_each(|bind| bind.target = mount_point(&bind.target));
        let mut links = key.tools.links.clone();
        links.push((HOME.into(), CONSTANT_REAL_HOME.into()));
        links.extend(legacy_links(&request.workspace));
        let mut unseen = key.tools.unseen.clone();
        unseen.extend(is_disposable(&request.workspace).then(sudo));
        binds.iter().try_for_each(|bind| self.refuse_behind_link(&bind.target, seen))?;
        // What is shown within something else is shown after it.
        binds.sort_by(|a, b| a.target.cmp(&b.target));
        let spec = Spec {
            root: self.path("root"),
            workspace: Bind::writable(self.path("workspace"), mount_point(&seen.workspace)),
            binds,
            covers,
            unseen,
            links,
            files: Vec::new(),
            argv: arguments(&request.shell, &format!("{STEADING_DIR}/{}", key.script_name)),
            env: env.into_iter().collect(),
            cwd: seen.workspace.join(&request.working_directory),
            network,
            network_of: job.network(),
            error_file: self.path("error"),
            left_file: self.path("left"),
            outer_id: self.owner.map(|(user, _)| user),
        };
        let file = self.path("spec");
        write_private(&file, &spec.with_users()).map_err(io_error("write", &file))?;
        let mut argv = program.to_vec();
        argv.extend([SUB_COMMAND.to_owned(), file.display().to_string()]);
        let timeout = request.timeout;
        Ok(Command { argv, cwd: "/".into(), timeout, outside: true, ..Command::default() })
    }

    /// Where a place for this would have to be made behind a link that the job put into a folder
    /// around its workspace.
    fn refuse_behind_link(&self, target: &Path, seen: &StepPaths) -> Result<(), CachedError> {
        let above = seen.workspace.parent().unwrap_or(&seen.workspace);
        let places = [
            (Path::new(CONSTANT_REAL_HOME), "home"),
            (seen.temp.as_path(), "temp"),
            (Path::new("/tmp"), "tmp"),
            (above, "above"),
        ];
        let is_behind = places.into_iter().any(|(at, place)| {
            target.strip_prefix(at).is_ok_and(|inside| {
                let folders = inside.ancestors().filter(|inside| !inside.as_os_str().is_empty());
                folders.into_iter().any(|inside| self.path(place).join(inside).is_symlink())
            })
        });
        if is_behind {
            let why = format!(
                "cannot mount `{}` in the sandbox because the job created a symlink on that path",
                target.display()
            );
            return Err(CachedError::Unfit(why));
        }
        Ok(())
    }

    /// Where there are no namespaces: the same layout and the same inputs, and all of
    /// the machine besides.
    fn bare(&self, request: &Request, key: &Key, agent_env: &BTreeMap<String, String>) -> Command {
        let outside = |text: &str| {
            let seen = request.workspace.step_paths().workspace.to_string_lossy();
            let places = [
                (&*seen, self.path("workspace")),
                ("/steading/commands", self.path("commands")),
                (STEADING_DIR, self.path("steading")),
            ];
            let mut bytes = text.as_bytes().to_vec();
            for (from, to) in places {
                if let Some(replaced) = replace_path(&bytes, from, &to.to_string_lossy()) {
                    bytes = replaced;
                }
            }
            String::from_utf8_lossy(&bytes).into_owned()
        };
        let mut env: BTreeMap<String, String> =
            key.env.all.iter().map(|(name, value)| (name.clone(), outside(value))).collect();
        for name in ["HOME", "USER", "LOGNAME"] {
            if let Some(value) = agent_env.get(name) {
                env.insert(name.to_owned(), value.clone());
            }
        }
        let own = request.env.get("PATH").or_else(|| agent_env.get("PATH"));
        let path: Vec<String> =
            request.path_prefix.iter().chain(own).map(|entry| outside(entry)).collect();
        env.insert("PATH".to_owned(), path.join(":"));
        let script = self.path("steading").join(&key.script_name);
        Command {
            argv: arguments(&request.shell, &script.display().to_string()),
            env: env.into_iter().collect(),
            cwd: self.path("workspace").join(&request.working_directory),
            user: self.owner,
            timeout: request.timeout,
            ..Command::default()
        }
    }

    /// The command files, with the workspace where the job sees it.
    fn effects(&self, seen: &Path) -> Result<SideEffects, CachedError> {
        let workspace = self.path("workspace");
        let read = |name: &str| -> Result<Vec<u8>, CachedError> {
            let path = self.path("commands").join(name);
            let mut bytes = Vec::new();
            let Some(file) = open_left(&path) else { return Ok(bytes) };
            let read = file.take(COMMAND_FILE_BYTES_MAX).read_to_end(&mut bytes);
            if read.map_err(io_error("read", &path))? as u64 == COMMAND_FILE_BYTES_MAX {
                let why = format!(
                    "the step wrote {COMMAND_FILE_BYTES_MAX} bytes or more to an environment file \
                     such as `GITHUB_OUTPUT`"
                );
                return Err(CachedError::Unfit(why));
            }
            Ok(replace_path(&bytes, &workspace.to_string_lossy(), &seen.to_string_lossy())
                .unwrap_or(bytes))
        };
        Ok(SideEffects {
            output: read("output")?,
            env: read("env")?,
            path: read("path")?,
            state: read("state")?,
            summary: read("summary")?,
        })
    }
}

/// Returns where to mount `path` in the sandbox. As in a job, `HOME` is a symlink.
fn mount_point(path: &Path) -> PathBuf {
    rebased(path, HOME, CONSTANT_REAL_HOME)
}

/// Returns the symlinks from the paths of release 0.2.0, which the job has too. Files from older
/// entries of actions/cache, such as virtual environments, contain those paths.
fn legacy_links(workspace: &Workspace) -> Vec<(PathBuf, PathBuf)> {
    let StepPaths { workspace: dir, temp, tools, .. } = workspace.step_paths();
    let links = [("/runner/work/w", dir), ("/runner/temp", temp), ("/runner/tools", tools)];
    let is_free = |link: &str| workspace.has_constant_paths() && !dir.starts_with(link);
    let free = links.into_iter().filter(|(link, _)| is_free(link));
    free.map(|(link, target)| (link.into(), target.clone())).collect()
}

/// Describes the `sudo` of a disposable root, so that a step that looks for it runs uncached.
fn sudo() -> Unseen {
    Unseen {
        tool: "sudo".to_owned(),
        programs: vec!["sudo".to_owned()],
        before: Vec::new(),
        // The host's `sudo` may be in the sandbox, but it cannot gain privileges there.
        is_linked: true,
        barred: Some("does not work in cached steps".to_owned()),
    }
}

/// Who a sandboxed command is outside, where the agent is root; none: the agent's own user.
fn outer_user(request: &Request) -> Option<(u32, u32)> {
    let job = request.workspace.user();
    let id = job.map_or(OUTER_ID, |(user, _)| user.saturating_add(OUTER_ABOVE_JOB));
    geteuid().is_root().then_some((id, id))
}

/// For the agent's own eyes: the environment is in it.
fn write_private(file: &Path, spec: &Spec) -> std::io::Result<()> {
    let bytes = serde_json::to_vec(spec)?;
    File::options().write(true).create_new(true).mode(0o600).open(file)?.write_all(&bytes)
}
