//! The single list of the machine's files that a step sees. The sandbox mounts the listed files,
//! and the cache key covers their content. The package database is no substitute, because it misses
//! modified files.
//!
//! A Nix or Guix store is large and changes with every profile, so it is listed only if
//! `cache.tools` names it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use super::homes::{Home, Manager, home_of, names, tool_of};
use super::links::{Links, WATCHED, normal};
use super::{PlatformError, ToolQuery};
use crate::cached::job_root::{host_path, is_from_host, is_mounted_from_host, is_way_open};
use crate::cached::path::Place;
use crate::sandbox::{self, Bind, UNSEEN, Unseen};

/// What programs read in `/etc`: names, and beginnings of names. All else there tells
/// one machine from another.
const ETC: [&str; 17] = [
    "alternatives",
    "debian_version",
    "fonts",
    "gitconfig",
    "ld.so.cache",
    "ld.so.conf",
    "ld.so.conf.d",
    "magic",
    "maven",
    "mime.types",
    "lsb-release",
    "os-release",
    "perl",
    "protocols",
    "redhat-release",
    "services",
    "xml",
];
const ETC_PREFIXES: [&str; 4] = ["java-", "python", "ImageMagick", "php"];

/// Most programs of one home of which it is noticed that a step misses them.
const UNSEEN_MAX: usize = 10_000;

/// These run pip, which looks for `rustc` at each install, to tell the index its version.
const RUN_PIP: [&str; 9] =
    ["-mpip", "ensurepip", "nox", "pip", "pip3", "pipx", "tox", "venv", "virtualenv"];

/// These go by JAVA_HOME: programs, and packages of CMake.
const RUN_JAVA: &str = "JAVA_HOME JNI Java ant bazel bazelisk clojure gradle gradlew groovy java javac kotlin kotlinc \
                        lein mvn mvnw pyspark sbt scala spark-submit";

/// Letters of the hash with which each name in a store of Nix or Guix begins.
const STORE_HASH_LETTERS: usize = 32;

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub binds: Vec<Bind>,
    pub settings: Vec<(PathBuf, Vec<u8>)>,
    pub selectors: Vec<PathBuf>,
    pub links: Vec<(PathBuf, PathBuf)>,
    pub path: Vec<String>,
    pub unseen: Vec<Unseen>,
    pub java: Option<String>,
    /// Some home is in it.
    pub opened: bool,
    /// Programs by which words decided: where no home is in it, only their beginnings count.
    pub listened_for: BTreeSet<String>,
}

impl Plan {
    pub(super) fn new(
        query: &ToolQuery<'_>,
        env: &BTreeMap<String, String>,
        known: &mut Links,
    ) -> Result<Self, PlatformError> {
        let (binds, links) = sandbox::system();
        let mut plan = Self { binds, links, ..Self::default() };
        plan.show(Path::new("/opt"));
        plan.etc();
        let of_the_system = plan.binds.clone();
        plan.named_tools(query)?;
        plan.search_path(query, env, known)?;
        for program in query.linked {
            // The interpreter of a virtual environment would take the system's library.
            let tool = program.parent().and_then(|folder| tool_of(folder, env));
            plan.show(tool.as_ref().unwrap_or(program));
        }
        plan.java(query, env);
        plan.untangle();
        // What came later on PATH may have brought it.
        let unseen = std::mem::take(&mut plan.unseen).into_iter();
        plan.unseen = unseen.filter(|it| !it.is_linked || !plan.shows(it.tool.as_ref())).collect();
        // A job with a user of its own must not see through a tool what that user may not reach.
        if query.workspace.user().is_some() {
            plan.hide(&of_the_system, query)?;
        }
        Ok(plan)
    }

    fn etc(&mut self) {
        let Ok(etc) = fs::read_dir("/etc") else { return };
        let mut names: Vec<String> =
            etc.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
        names.sort();
        for name in names {
            if ETC.contains(&name.as_str())
                || ETC_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            {
                self.show(&Path::new("/etc").join(name));
            }
        }
        for path in ["/etc/ssl/openssl.cnf", "/etc/ssl/certs", "/etc/pki/tls/certs"] {
            self.show(Path::new(path));
        }
    }

    /// Where it stands, unless it is seen already.
    fn show(&mut self, path: &Path) {
        let Ok(real) = fs::canonicalize(path) else { return };
        // `/bin` and its like are links inside, too.
        if self.links.iter().any(|(alias, _)| path.starts_with(alias)) && self.shows(&real) {
            return;
        }
        if !self.shows(path) {
            self.binds.push(Bind::same(path));
        } else if !self.shows(&real) {
            // It is seen as a link that leads to nothing.
            self.binds.push(Bind::same(real));
        }
    }

    /// Takes out what is seen within something else by now. Where a link leads to it, no place could
    /// be made for it there.
    fn untangle(&mut self) {
        let is_plain = |bind: &Bind| bind.source == bind.target;
        let tops: Vec<PathBuf> = self
            .binds
            .iter()
            .filter(|bind| is_plain(bind))
            .map(|bind| bind.target.clone())
            .collect();
        let is_within = |bind: &Bind| {
            tops.iter().any(|top| *top != bind.target && bind.target.starts_with(top))
        };
        let all = std::mem::take(&mut self.binds).into_iter();
        let (within, rest): (Vec<Bind>, Vec<Bind>) =
            all.partition(|bind| is_plain(bind) && is_within(bind));
        self.binds = rest;
        within.iter().for_each(|bind| self.show(&bind.target));
    }

    fn shows(&self, path: &Path) -> bool {
        let shows = |bind: &Bind| bind.source == bind.target && path.starts_with(&bind.source);
        self.binds.iter().any(shows)
    }

    fn named_tools(&mut self, query: &ToolQuery<'_>) -> Result<(), PlatformError> {
        for tool in query.tools.iter().filter(|tool| Manager::named(tool).is_none()) {
            let path = Path::new(tool);
            let climbs = path.components().any(|part| part == Component::ParentDir);
            if !path.is_absolute() || climbs || path.components().count() < 2 {
                return Err(PlatformError::Tool(tool.clone()));
            }
            if host_path(query.workspace, path) != path {
                // The job has its own there, which is no tool of the machine.
                continue;
            }
            self.show(path);
        }
        Ok(())
    }

    /// The machine's entries of PATH, in their order among the job's.
    fn search_path(
        &mut self,
        query: &ToolQuery<'_>,
        env: &BTreeMap<String, String>,
        links: &mut Links,
    ) -> Result<(), PlatformError> {
        let (mut homes, mut barred) = (Vec::<Home>::new(), BTreeMap::new());
        for place in query.path {
            let Place::Machine(dir) = place else { continue };
            if let Some(why) = of_store(dir, query) {
                barred.insert(dir, why);
                continue;
            }
            let Some((manager, home)) = home_of(dir, env) else {
                barred.extend(shims(dir).map(|why| (dir, why)));
                continue;
            };
            match homes.iter_mut().find(|known| known.dir == home) {
                Some(known) => known.programs.push(dir.clone()),
                None => homes.push(Home { manager, programs: vec![dir.clone()], dir: home }),
            }
        }
        for place in query.path {
            match place {
                Place::Job(entry) => self.path.push(entry.clone()),
                Place::Machine(dir) => {
                    // The first of these stays. Also without a home: the key has PATH.
                    self.path.push(UNSEEN.to_owned());
                    match homes.iter().find(|home| home.programs.contains(dir)) {
                        Some(home) if home.programs[0] == *dir => {
                            self.home(home, query, env, links)?
                        }
                        Some(_) => (),
                        None if barred.contains_key(dir) => self.bar(dir, &barred[dir], query)?,
                        None if dir.is_dir() => {
                            self.show(dir);
                            // A JDK of somebody's own.
                            if dir.with_file_name("release").is_file() {
                                dir.parent().into_iter().for_each(|jdk| self.show(jdk));
                            }
                            // Programs that it only links to.
                            let mut linked = links.leading_out(dir);
                            linked.sort();
                            for it in &linked {
                                self.linked(it, query, env);
                            }
                            self.path.extend(dir.to_str().map(str::to_owned));
                        }
                        None => (),
                    }
                }
            }
        }
        let mut seen = BTreeSet::new();
        self.path.retain(|entry| seen.insert(entry.clone()));
        Ok(())
    }

    fn home(
        &mut self,
        home: &Home,
        query: &ToolQuery<'_>,
        env: &BTreeMap<String, String>,
        links: &mut Links,
    ) -> Result<(), PlatformError> {
        let names = home.names();
        // It looks for packages beside each folder of PATH.
        self.listened_for.insert("cmake".to_owned());
        let is_for_cmake = query.words.contains("cmake")
            && ["lib", "lib64", "share"].iter().any(|it| home.dir.join(it).join("cmake").is_dir());
        let is_named = names.iter().any(|name| query.words.contains(name));
        self.listened_for.extend(RUN_PIP.map(str::to_owned));
        let is_for_pip = names.iter().any(|it| it == "rustc")
            && RUN_PIP.iter().any(|it| query.words.contains(*it));
        if !home.is_among(query.tools) && !is_named && !is_for_cmake && !is_for_pip {
            let programs = names.iter().take(UNSEEN_MAX).cloned().collect();
            if home.programs.iter().all(|dir| may_list(query, dir)) {
                self.leave_out(Unseen { tool: home.name(), programs, ..Unseen::default() });
            }
            self.listened_for.extend(names);
            return Ok(());
        }
        self.opened = true;
        let opened = home.open(query, env)?;
        self.binds.extend(opened.binds);
        self.settings.extend(opened.settings);
        self.selectors.extend(home.selectors());
        self.path.extend(opened.path);
        if home.manager == Manager::Folder {
            // The interpreter of a virtual environment.
            for (_, program) in home.programs.iter().flat_map(|dir| links.leading_out(dir)) {
                let tool = program.parent().and_then(|folder| tool_of(folder, env));
                self.show(&tool.unwrap_or(program));
            }
        }
        Ok(())
    }

    /// Maven and Gradle ask JAVA_HOME before PATH. The key of a C program must not depend on it.
    fn java(&mut self, query: &ToolQuery<'_>, env: &BTreeMap<String, String>) {
        let Some(home) = query.java.or(env.get("JAVA_HOME").map(String::as_str)) else { return };
        let home = Path::new(home);
        let Some(real) = jdk(home).filter(|_| may_list(query, home)) else { return };
        // What the job has installed is an input.
        let own = query.workspace.private_dirs().into_iter();
        let mut own =
            own.chain(query.workspace.step_paths().workspace.parent().map(Path::to_owned));
        if own.any(|at| home.starts_with(&at) || real.starts_with(&at))
            && !is_mounted_from_host(query.workspace, home)
        {
            return;
        }
        let is_of_system = |path: &Path| WATCHED.iter().any(|it| path.starts_with(it));
        let is_tool = query.tools.iter().any(|it| home.starts_with(it) || real.starts_with(it));
        self.listened_for.extend(RUN_JAVA.split(' ').map(str::to_owned));
        if is_tool || names_java(query.words) {
            // Inside there may be no way from the one to the other.
            let leads_there = normal(home) == home && (!is_of_system(home) || is_of_system(&real));
            let seen = if leads_there { home } else { &real };
            self.opened |= !is_of_system(seen);
            self.show(seen);
            // One of conda has its libraries above it.
            if let Some(prefix) = real.ancestors().find(|it| it.join("conda-meta").is_dir()) {
                self.opened = true;
                self.show(prefix);
            }
            self.java = seen.to_str().map(str::to_owned);
        }
    }

    /// A folder whose programs would not work: no step that reaches one is cached.
    fn bar(&mut self, dir: &Path, why: &str, query: &ToolQuery<'_>) -> Result<(), PlatformError> {
        let mut programs = names(dir);
        programs.truncate(UNSEEN_MAX);
        let before = query.path.iter().map_while(|place| match place {
            Place::Machine(it) => (it != dir).then(|| it.clone()),
            Place::Job(it) => {
                let here = query.workspace.step_paths().workspace.join(query.working_directory);
                Some(query.workspace.host_path(&here.join(it)))
            }
        });
        let before = Vec::from_iter(before);
        let is_reached =
            |name: &&String| !before.iter().any(|it| it.join(name).symlink_metadata().is_ok());
        let mut named = programs.iter().filter(|it| query.words.contains(*it));
        // Which are reached is the job's to say, so this answers no other step's question.
        self.opened |= named.clone().next().is_some();
        if !may_list(query, dir) {
            return Ok(());
        }
        let is_tool = query.tools.iter().any(|it| dir.starts_with(it));
        if let Some(name) = named.find(is_reached).or(programs.first().filter(|_| is_tool)) {
            return Err(PlatformError::Barred(name.clone(), why.to_owned()));
        }
        self.listened_for.extend(programs.clone());
        let (tool, barred) = (dir.display().to_string(), Some(why.to_owned()));
        self.leave_out(Unseen { tool, programs, barred, ..Unseen::default() });
        Ok(())
    }

    /// A program that a plain folder links to, as pipx has it: with what it needs only where the step names it.
    fn linked(
        &mut self,
        both @ (link, program): &(PathBuf, PathBuf),
        query: &ToolQuery<'_>,
        env: &BTreeMap<String, String>,
    ) {
        // In a prefix of npm that is a link again.
        let next = fs::read_link(link).ok().map(|to| normal(&link.with_file_name(to)));
        let stops = next.iter().chain([program]);
        let tools = Vec::from_iter(stops.filter_map(|it| tool_of(it.parent()?, env)));
        match tools.first() {
            Some(tool) if !is_named(both, query.words) && !self.shows(tool) => {
                if may_list(query, tool) && link.parent().is_some_and(|dir| may_list(query, dir)) {
                    let (tool, programs) = (tool.display().to_string(), vec![name_of(link)]);
                    self.leave_out(Unseen { tool, programs, is_linked: true, ..Unseen::default() });
                }
            }
            _ => tools.iter().for_each(|tool| self.show(tool)),
        }
        self.show(program);
        self.listened_for.extend([name_of(link), name_of(program)]);
    }

    /// These programs would be next on PATH.
    fn leave_out(&mut self, unseen: Unseen) {
        let before = self.path.iter().filter(|it| *it != UNSEEN).cloned().collect();
        self.unseen.push(Unseen { before, ..unseen });
    }

    /// Takes out what a pipeline named and its job's user could not reach. Shown in a
    /// sandbox, a folder is open even where the ones above it are closed.
    fn hide(&mut self, of_the_system: &[Bind], query: &ToolQuery<'_>) -> Result<(), PlatformError> {
        let all = std::mem::take(&mut self.binds).into_iter();
        let (system, others): (Vec<Bind>, Vec<Bind>) =
            all.partition(|bind| of_the_system.contains(bind));
        self.binds = system;
        for mut bind in others {
            if let Some(real) = reachable(query, &bind.source, &bind.target) {
                bind.source = real;
                bind.exact = true;
                self.binds.push(bind);
            } else if let Some(tool) =
                query.tools.iter().find(|tool| bind.source == Path::new(tool))
            {
                return Err(PlatformError::Hidden(tool.clone()));
            }
        }
        Ok(())
    }
}

/// Why a folder is barred, if it has shims. Those of mise, asdf, rbenv and Volta go by settings in a home, and start the
/// system's program without these. Below the system's folders a step sees them with all that they choose from.
fn shims(dir: &Path) -> Option<String> {
    let has_shims = dir.ends_with("shims") || dir.ends_with(".volta/bin");
    (has_shims && !WATCHED.iter().any(|it| dir.starts_with(it))).then(|| {
        format!(
            "is a version manager shim in `{}`; cached steps cannot use shims, so put the \
             directory of the installed version on PATH, as `mise activate` does",
            dir.display()
        )
    })
}

/// Likewise if it is of Nix or Guix, and the step does not see their store. Its programs need others there, up to their
/// loader: without that, `env` goes on to the system's.
fn of_store(dir: &Path, query: &ToolQuery<'_>) -> Option<String> {
    let is_item = |it: &&Path| name_of(it).find('-') == Some(STORE_HASH_LETTERS);
    let real = dir.canonicalize().ok()?;
    let mut above = real.ancestors().filter(is_item).filter_map(Path::parent);
    let store = above.find(|it| it.ends_with("store"))?;
    let mut seen = query.tools.iter().map(String::as_str).chain(WATCHED);
    (!seen.any(|it| store.starts_with(it))).then(|| {
        let store = store.display();
        format!("depends on `{store}`; set `tools: [{store}]` in the step's `cache`")
    })
}

/// The path without links, if this is the folder of a Java.
pub(crate) fn jdk(folder: &Path) -> Option<PathBuf> {
    let is_one = ["release", "bin/java"].iter().any(|it| folder.join(it).is_file());
    (folder.is_absolute() && is_one).then(|| folder.canonicalize().ok())?
}

/// Whether a step that says these words goes by JAVA_HOME.
pub(crate) fn names_java(words: &BTreeSet<String>) -> bool {
    RUN_JAVA.split(' ').any(|it| words.contains(it))
}

/// Whether a step that says these words may run a link, or the program behind it: `python3.11` by `python3`.
fn is_named((link, program): &(PathBuf, PathBuf), words: &BTreeSet<String>) -> bool {
    let program = name_of(program);
    let plain = program.trim_end_matches(|c: char| c.is_ascii_digit() || ".-".contains(c));
    words.contains(&name_of(link))
        || (plain.len()..=program.len()).any(|end| words.contains(&program[..end]))
}

/// Whether the job's user may know what is in a folder.
fn may_list(query: &ToolQuery<'_>, dir: &Path) -> bool {
    let is_open = |dir| fs::metadata(dir).is_ok_and(|about| about.mode() & 0o5 == 0o5);
    query.workspace.user().is_none() || reachable(query, dir, dir).is_some_and(is_open)
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The path without links, if it is in the job's root and a user who owns nothing on the host can
/// reach it.
fn reachable(query: &ToolQuery<'_>, path: &Path, seen_at: &Path) -> Option<PathBuf> {
    let real = fs::canonicalize(path).ok()?;
    // The job has its own of these. A link of its making leads this agent into the machine's, or above them.
    let own = query.workspace.view().unwrap_or_default().folders.into_iter().map(|(_, at)| at);
    let mut own = own.chain(["/proc", "/dev"].map(PathBuf::from));
    if own.any(|at| real.starts_with(&at) || real != seen_at && at.starts_with(&real)) {
        return None;
    }
    let is_open = is_way_open(path) && is_way_open(&real);
    (is_open && is_from_host(query.workspace, &real)).then_some(real)
}
