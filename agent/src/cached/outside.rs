//! What leads out of a cached step's workspace, to where earlier steps prepared something: no
//! sandbox shows it, and a step that looks for it would quietly do without.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::tree::brace_expansion::expand;
use steading_cas::tree::{Directory, Entry, Patterns};
use steading_cas::{Dir, Kind};

use super::around::Around;
use super::fetches::needs_network;
use super::job_root::{host_path, is_from_host, is_only_in_job, is_way_open};
use super::path::with_home_link;
use super::platform::{names_java, normal, shell_scripts};
use super::variables::{Environment, steers_builds};
use super::{COMMAND_FILES, CachedError, Request};

/// Variables that say nothing of what a step reads, or name what a program makes where there is
/// none. A step has no network, so it needs neither registries nor keys.
const NOT_READ: [&str; 27] = [
    "AGENT_TOOLSDIRECTORY",
    "CARGO_HOME",
    "CCACHE_DIR",
    "COREPACK_HOME",
    "GITHUB_WORKSPACE",
    "GOCACHE",
    "GOMODCACHE",
    "GOPATH",
    "GRADLE_USER_HOME",
    "HOME",
    "NPM_CONFIG_CACHE",
    "NPM_CONFIG_USERCONFIG",
    "PATH",
    "PIP_CACHE_DIR",
    "PNPM_HOME",
    "RUNNER_TEMP",
    "RUNNER_TOOL_CACHE",
    "RUNNER_WORKSPACE",
    "SCCACHE_DIR",
    "SSH_AUTH_SOCK",
    "TEMP",
    "TMP",
    "TMPDIR",
    "UV_CACHE_DIR",
    "XDG_CACHE_HOME",
    "YARN_CACHE_FOLDER",
    "npm_config_cache",
];

/// The variables of the tool cache.
const TOOL_CACHE: [&str; 2] = ["RUNNER_TOOL_CACHE", "AGENT_TOOLSDIRECTORY"];

/// Where every program may leave something for others.
const SHARED: [&str; 2] = ["/tmp", "/var/tmp"];

/// What every sandbox has, made for it.
const MADE: [&str; 14] = [
    "/bin",
    "/dev",
    "/etc/group",
    "/etc/hosts",
    "/etc/nsswitch.conf",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/home/runner",
    "/proc",
    "/run",
    "/sbin",
    "/steading",
    "/sys",
    "/usr",
];

/// Programs that a job may have installed into its home, with toolchains beside them.
const RUST: [&str; 3] = ["cargo", "rustc", "rustup"];

/// Why the step has to see more than its workspace, if so. `words`: what it says; `shown`: what it
/// sees besides; `home`: that of the agent's user.
pub(super) fn leads_out(
    request: &Request,
    (env, home): (&Environment, Option<&String>),
    words: &BTreeSet<String>,
    (workspace, inputs): (&Dir, &Directory),
    (shown, around): (&[&Path], &[Around]),
) -> Option<String> {
    let job = Job::new(request, shown, around);
    let whole = request.spec.whole;
    // What is declared needs no more, but for what its programs are told of.
    let is_read = |name: &str| match whole {
        true => !NOT_READ.contains(&name),
        false => steers_builds(name) || name == "JAVA_HOME" && names_java(words),
    };
    let of_variable = env.all.iter().filter(|it| is_read(it.0)).find_map(|(name, value)| {
        let unseen = |text| job.unseen_in(text).or_else(|| job.unseen_of_machine(text, true));
        let path = match whole {
            true => unseen(value)?,
            false => {
                value.split_whitespace().filter(|it| !reads_nothing(it)).find_map(|option| {
                    // A macro may name a header.
                    let is_file = |it: &&str| request.workspace.host_path(Path::new(it)).is_file();
                    unseen(option).filter(|it| !option.starts_with("-D") || is_file(it))
                })?
            }
        };
        Some(format!("the variable `{name}` refers to `{path}`, which is hidden from cached steps"))
    });
    let of_link = || job.unseen_link(inputs, words, env);
    if !whole {
        return of_variable.or_else(of_link).or_else(|| needs_network(request));
    }
    let home = home.filter(|_| !request.workspace.has_home());
    let home = home.map_or(&*request.workspace.step_paths().home, Path::new);
    let of_script = || {
        let script = job.with_places(&request.script, home);
        let path = job.unseen_in(&script).or_else(|| job.unseen_of_machine(&script, false));
        let path = path.or_else(|| tool_cache_in(&script))?;
        Some(format!("the script refers to `{path}`, which is hidden from cached steps"))
    };
    let of_called = || {
        let called = shell_scripts(&request.script, workspace, &request.working_directory, inputs);
        called.iter().find_map(|(file, text)| {
            let path = job.unseen_of_machine(text, false).or_else(|| tool_cache_in(text))?;
            Some(format!("`{file}` refers to `{path}`, which is hidden from cached steps"))
        })
    };
    of_variable
        .or_else(of_script)
        .or_else(of_called)
        .or_else(of_link)
        .or_else(|| of_login(request))
        .or_else(|| job.unseen_rust(words))
        .or_else(|| job.unseen_tools(words))
        .or_else(|| needs_network(request))
}

/// Whether the path in an option is only a text, or a place to write to.
fn reads_nothing(option: &str) -> bool {
    ["--basetemp", "--junit", "--remap-path-prefix"].iter().any(|it| option.starts_with(it))
        || option.contains("-prefix-map")
}

/// Of the tool cache a step sees what is on PATH. Who says its name wants more.
fn tool_cache_in(script: &str) -> Option<&'static str> {
    TOOL_CACHE.into_iter().find(|name| code(script).any(|line| line.contains(name)))
}

/// The lines that are no comments.
fn code(script: &str) -> impl Iterator<Item = &str> {
    script.lines().filter(|line| !line.trim_start().starts_with('#'))
}

/// Where the job's steps may have left something, and what of it the step sees.
struct Job<'a> {
    request: &'a Request,
    places: Vec<PathBuf>,
    shown: &'a [&'a Path],
    around: &'a [Around],
}

impl<'a> Job<'a> {
    fn new(request: &'a Request, shown: &'a [&'a Path], around: &'a [Around]) -> Self {
        let seen = request.workspace.step_paths();
        let own = request.workspace.private_dirs().into_iter();
        let above = seen.workspace.parent().map(Path::to_owned);
        let places = own.chain(above).chain(SHARED.map(PathBuf::from)).collect();
        Self { request, places, shown, around }
    }

    /// The first path in a text that leads to something unseen.
    fn unseen_in<'t>(&self, text: &'t str) -> Option<&'t str> {
        let mut all = paths(text).into_iter();
        let found = all.find(|(path, is_cut)| {
            self.is_unseen(Path::new(path)) || *is_cut && self.begins_unseen(path)
        });
        found.map(|(path, _)| path)
    }

    /// Likewise of the machine, that a script or a variable names by itself.
    fn unseen_of_machine<'t>(&self, script: &'t str, is_variable: bool) -> Option<&'t str> {
        let mut all = code(script).flat_map(paths).map(|(path, _)| path);
        all.find(|path| self.is_unseen_of_machine(Path::new(path), is_variable))
    }

    /// `whole`: it does not do that something below it is shown, as `bin` of a `CMAKE_PREFIX_PATH`.
    fn is_unseen_of_machine(&self, path: &Path, whole: bool) -> bool {
        let workspace = &self.request.workspace;
        let path = &with_home_link(path, workspace.step_paths());
        let in_part = !whole || path.components().count() < 3;
        let is_seen = path.parent().is_none()
            || MADE.iter().any(|made| path.starts_with(made))
            || path.starts_with(&workspace.step_paths().workspace)
            || self.places.iter().any(|place| path.starts_with(place))
            || self.shown.iter().any(|it| path.starts_with(it) || in_part && it.starts_with(path));
        let may_know = || workspace.user().is_none() || is_way_open(path);
        let is_on_host = || fs::symlink_metadata(path).is_ok() && is_from_host(workspace, path);
        !is_seen && (may_know() && is_on_host() || is_only_in_job(workspace, path))
    }

    /// A script with the names of the job's folders in place of the variables.
    fn with_places(&self, script: &str, home: &Path) -> String {
        let seen = self.request.workspace.step_paths();
        let mut script = script.replace("~/", "$HOME/");
        for (name, folder) in [("HOME", home), ("RUNNER_TEMP", &seen.temp)] {
            for end in ["/", "\"/"] {
                for way in [format!("${name}{end}"), format!("${{{name}}}{end}")] {
                    script = script.replace(&way, &format!("{}/", folder.display()));
                }
            }
        }
        script
    }

    fn unseen_link(
        &self,
        inputs: &Directory,
        words: &BTreeSet<String>,
        env: &Environment,
    ) -> Option<String> {
        let mut found = None;
        let workspace = &self.request.workspace.step_paths().workspace;
        let here = workspace.join(&self.request.working_directory);
        let searched = ["PATH", "JAVA_HOME"].into_iter().filter_map(|it| env.all.get(it));
        let searched = searched.flat_map(|it| it.split(':')).map(|it| normal(&here.join(it)));
        let searched = LazyCell::new(|| Vec::from_iter(searched));
        inputs.visit(&mut |path, entry| {
            let Entry::Symlink { target } = entry else { return };
            if found.is_some() || !target.starts_with('/') && !target.contains("..") {
                return;
            }
            let link = workspace.join(to_os_name(path));
            let Some(target) = link.parent().map(|it| normal(&it.join(to_os_name(target)))) else {
                return;
            };
            // Without it the system's program runs: a virtual environment's Python, the `result` of Nix.
            let is_run = || {
                let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
                let leads_here = |(name, entry): (&String, &Entry)| {
                    words.contains(name)
                        && (name == "activate" || matches!(entry, Entry::Symlink { .. }))
                };
                let is_said = match inputs.get(folder) {
                    Some(Entry::Directory(it)) if folder.ends_with("bin") => {
                        it.entries.iter().any(leads_here)
                    }
                    _ => folder.is_empty() && words.contains(name),
                };
                is_said || searched.iter().any(|it| it.starts_with(&link))
            };
            let is_lost = match self.is_unseen(&target) {
                true => self.request.spec.whole || is_run(),
                false => self.is_unseen_of_machine(&target, false) && is_run(),
            };
            if is_lost {
                found =
                    Some(format!("`{path}` is a symlink whose target is hidden from cached steps"));
            }
        });
        found
    }

    fn unseen_rust(&self, words: &BTreeSet<String>) -> Option<String> {
        let toolchains = self.request.workspace.step_paths().home.join(".rustup/toolchains");
        let is_used = RUST.iter().any(|program| words.contains(*program));
        (is_used && self.is_unseen(&toolchains)).then(|| {
            "the step uses a Rust toolchain that this job installed in `~/.rustup`, which is \
             hidden from cached steps"
                .to_owned()
        })
    }

    /// A file of the source that says the name may never run, so that counts only where something is to be missed.
    fn unseen_tools(&self, words: &BTreeSet<String>) -> Option<String> {
        let name = TOOL_CACHE.iter().find(|name| words.contains(**name))?;
        self.is_unseen(&self.request.workspace.step_paths().tools).then(|| {
            format!(
                "an input file refers to `{name}`, and that directory is hidden from cached steps"
            )
        })
    }

    /// Whether such a thing is there whose path begins like this: `/tmp/part-*`.
    fn begins_unseen(&self, path: &str) -> bool {
        let (folder, begin) = path.rsplit_once('/').unwrap_or(("", path));
        let folder = Path::new("/").join(folder);
        let entries = fs::read_dir(self.request.workspace.host_path(&folder));
        let names = entries.into_iter().flatten().flatten().map(|entry| entry.file_name());
        let mut found = names.filter(|name| name.as_bytes().starts_with(begin.as_bytes()));
        found.any(|name| self.is_unseen(&folder.join(name)))
    }

    /// Whether something is there that belongs to the job, and that a sandbox does not show.
    fn is_unseen(&self, path: &Path) -> bool {
        let path = &with_home_link(path, self.request.workspace.step_paths());
        let is_shared = SHARED.iter().any(|place| path == Path::new(place));
        let is_own = !is_shared && self.places.iter().any(|place| path.starts_with(place));
        let seen = &self.request.workspace.step_paths().workspace;
        let is_shown = self.shown.iter().any(|it| path.starts_with(it))
            || self.around.iter().any(|it| it.has(path));
        if !is_own || path.starts_with(seen) || is_shown {
            return false;
        }
        let at = host_path(&self.request.workspace, path);
        match fs::read_dir(&at) {
            Ok(mut entries) => entries.next().is_some(),
            Err(_) => fs::symlink_metadata(&at).is_ok(),
        }
    }
}

/// The absolute paths in a text, and whether each is cut by a variable or a wildcard.
fn paths(text: &str) -> Vec<(&str, bool)> {
    let ends = |c: char| c.is_whitespace() || ":;,='\"`()<>|&$*?{}[]".contains(c);
    let (mut found, mut begin) = (Vec::new(), 0);
    while begin < text.len() {
        let length = text[begin..].find(ends).unwrap_or(text.len() - begin);
        let (word, rest) = text[begin..].split_at(length);
        // `-I/usr/include`, `@/tmp/arguments`
        let leads = word.starts_with(|c: char| c.is_ascii_punctuation() && !"._".contains(c));
        if let Some(at) = word.find('/').filter(|at| *at == 0 || leads)
            && !is_below(&text[..begin])
        {
            found.push((&word[at..], rest.starts_with(['$', '*', '?', '{', '[', '`'])));
        }
        begin += length + rest.chars().next().map_or(0, char::len_utf8);
    }
    found
}

/// Whether what follows this goes on with a path: `${OUT}/tmp`, `"$OUT"/tmp`.
fn is_below(before: &str) -> bool {
    match before.strip_suffix(['"', '\'']) {
        Some(quoted) => quoted.rsplit_once(['"', '\'']).is_some_and(|(_, inside)| {
            inside.contains('$') && !inside.contains(char::is_whitespace)
        }),
        None => before.ends_with(['}', ')', ']', '*', '?']),
    }
}

/// A shell of a login reads the machine's profile, and what a tool put into that of the home.
fn of_login(request: &Request) -> Option<String> {
    let is_login = |option: &String| {
        option == "--login"
            || option.starts_with('-') && !option.starts_with("--") && option.contains('l')
    };
    let shells = ["bash", "dash", "fish", "ksh", "sh", "zsh"];
    let program = request.shell.first().and_then(|program| Path::new(program).file_name());
    let is_shell = program.is_some_and(|name| shells.iter().any(|shell| name == *shell));
    let is_login = is_shell && request.shell.iter().skip(1).any(is_login);
    is_login.then(|| {
        "the step uses a login shell, whose profile files are hidden from cached steps; remove \
         `-l` or `--login` from `shell`"
            .to_owned()
    })
}

/// A sandbox has the event and the files that steps write at places of its own, which only their variables name.
///
/// # Errors
///
/// [`CachedError::Unfit`] where the step has the job's place of one, as by `${{ github.event_path }}`.
pub(super) fn check_shared(request: &Request, env: &Environment) -> Result<(), CachedError> {
    let is_shared =
        |name: &str| name == "GITHUB_EVENT_PATH" || COMMAND_FILES.iter().any(|it| it.0 == name);
    for (name, path) in request.of_the_runner.iter().filter(|(name, _)| is_shared(name)) {
        let who = match env.all.iter().find(|(_, value)| value.contains(path)) {
            Some((variable, _)) => format!("the variable `{variable}`"),
            None if request.script.contains(path) => "the script".to_owned(),
            None => continue,
        };
        let member = name.trim_start_matches("GITHUB_").to_lowercase();
        return Err(CachedError::Unfit(format!(
            "{who} uses the path from `github.{member}`, which does not exist in the sandbox; use \
             `${name}` instead"
        )));
    }
    Ok(())
}

/// What a step writes behind a link would come back as a folder in the link's place, and what it is to
/// read there it would not find.
///
/// # Errors
///
/// [`CachedError::Unfit`] where there is one on the way to what is declared.
pub(super) fn check_declared(request: &Request, workspace: &Dir) -> Result<(), CachedError> {
    let (inputs, outputs) = (request.spec.inputs.iter(), request.spec.outputs.iter());
    let all = inputs.map(|it| ("inputs", it)).chain(outputs.map(|it| ("outputs", it)));
    let all = all.flat_map(|(what, it)| expand(it).into_iter().flatten().map(move |it| (what, it)));
    for (what, pattern) in all.filter(|(_, pattern)| !pattern.starts_with('!')) {
        let path = pattern.trim_start_matches('?').trim_start_matches("./");
        let named = path.split('/').take_while(|part| !part.contains(['*', '?', '[', '{']));
        let mut folder = PathBuf::new();
        for part in named {
            let Ok(dir) = workspace.beneath(&folder) else { break };
            folder.push(part);
            let is_link = matches!(dir.kind(OsStr::new(part)), Ok(Some(Kind::Symlink)));
            // A link that is declared itself may lead to a file; of an input it is looked at later.
            let is_above = path != folder.to_string_lossy();
            let leads_on = what == "outputs" && workspace.beneath(&folder).is_ok();
            if is_link && (is_above || leads_on) {
                let link = folder.display();
                return Err(CachedError::Unfit(format!(
                    "`{pattern}` in `{what}` goes through the symlink `{link}`; use the symlink's \
                     target instead"
                )));
            }
        }
    }
    Ok(())
}

/// A declared input that is a link has to lead to another one, or the step finds nothing there.
///
/// # Errors
///
/// [`CachedError::Unfit`] for one that leads to what is not declared.
pub(super) fn check_links(
    request: &Request,
    workspace: &Dir,
    inputs: &Directory,
) -> Result<(), CachedError> {
    let root = &request.workspace.step_paths().workspace;
    let left_out = request.spec.inputs.iter().map(String::as_str).filter(|it| it.starts_with('!'));
    let others = Vec::from_iter(["**", "**/.git"].into_iter().chain(left_out));
    // Most steps have no links.
    let others = LazyCell::new(|| Patterns::declared(&others).unwrap_or_else(|_| Patterns::all()));
    let mut lost = None;
    inputs.visit(&mut |path, entry| {
        let Entry::Symlink { target } = entry else { return };
        let Some(to) = target_of(path, target, root).filter(|_| lost.is_none()) else { return };
        let is_link =
            |to: &Path| matches!(inputs.get(&to.to_string_lossy()), Some(Entry::Symlink { .. }));
        // What lies behind another link is that one's affair.
        if !to.ancestors().any(is_link) && is_unseen(workspace, &to, inputs, &others) {
            let to = to.display();
            lost = Some(format!(
                "input `{path}` is a symlink to `{to}`, which is not an input; add the target to \
                 `inputs`"
            ));
        }
    });
    lost.map_or(Ok(()), |why| Err(CachedError::Unfit(why)))
}

/// Whether something stands at a path of the workspace of which nothing is an input, though no pattern
/// leaves it out: `others` choose it.
fn is_unseen(workspace: &Dir, at: &Path, inputs: &Directory, others: &Patterns) -> bool {
    let (path, name) = (at.to_string_lossy(), at.file_name().unwrap_or_default());
    let above = at.parent().filter(|above| *above != Path::new("")).unwrap_or(Path::new("."));
    let above = workspace.beneath(above).ok();
    let Some(kind) = above.and_then(|above| above.kind(name).ok()?) else { return false };
    inputs.get(&path).is_none() && others.matches_as(&path, kind != Kind::Directory)
}

/// Where in the workspace a link leads; none where that is outside, or the workspace itself.
fn target_of(link: &str, target: &str, root: &Path) -> Option<PathBuf> {
    let to = normal(&root.join(link).parent()?.join(target));
    Some(to.strip_prefix(root).ok()?.to_owned()).filter(|to| to != Path::new(""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_leads_somewhere_in_the_workspace_or_not() {
        for (target, to) in [
            ("../shared/x", Some("shared/x")),
            ("./x", Some("cases/x")),
            ("/w/shared", Some("shared")),
            ("/usr/bin/python3", None),
            ("../../x", None),
            ("..", None),
        ] {
            let found = target_of("cases/one", target, Path::new("/w"));
            assert_eq!(found.as_deref(), to.map(Path::new), "{target}");
        }
    }
}
