//! Tools in people's homes: rustup, pyenv, nvm, and any folder whose programs need what stands
//! beside them. Large, different for everybody, and used by few steps; so a step sees one only if
//! it names one of its programs.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use steading_cas::fs::name_encoding::to_os_name;
use steading_cas::tree::Entry;
use steading_cas::{Dir, Kind};

use super::links::WATCHED;
use super::words::{OF_OTHERS, UP};
use super::{PlatformError, ToolQuery};
use crate::cached::job_root::read_settings;
use crate::cached::path::{HOLD_MORE, PROGRAMS, Place};
use crate::exec::workspace::CONSTANT_WORK;
use crate::sandbox::{Bind, HOME};

/// The file in which rustup records the default toolchain and per-directory overrides.
const RUSTUP_SETTINGS: &str = "settings.toml";

/// Says which Python pyenv takes in its folder, and below.
const VERSION_FILE: &str = ".python-version";

/// By which a step may choose another one while it runs.
const CHOOSES: [&str; 3] = ["PYENV_VERSION", "pyenv ", VERSION_FILE];

/// Begins why there is no Python, and the programs that do not mind.
const LACKS: &str = "pyenv has no installed version that matches";
const BRING_PYTHON: [&str; 2] = ["uv", "uvx"];

/// Of such a file that is read.
const VERSION_FILE_BYTES_MAX: u64 = 4 << 10;

/// A tool manager in somebody's home, found through an entry of PATH.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Home {
    pub manager: Manager,
    /// Where its programs are called: entries of PATH.
    pub programs: Vec<PathBuf>,
    /// Its own folder.
    pub dir: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Manager {
    Rustup,
    Pyenv,
    Nvm,
    /// None: `TOOL/bin`, which needs `TOOL/lib`.
    Folder,
}

impl Manager {
    const ALL: [Self; 3] = [Self::Rustup, Self::Pyenv, Self::Nvm];

    /// The one that `cache.tools` calls so.
    pub(super) fn named(tool: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|manager| manager.as_str() == tool)
    }

    /// What `cache.tools` calls it.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Rustup => "rustup",
            Self::Pyenv => "pyenv",
            Self::Nvm => "nvm",
            Self::Folder => "",
        }
    }
}

/// What a step gets of a home that it uses.
#[derive(Debug, Default)]
pub(super) struct Opened {
    pub binds: Vec<Bind>,
    /// Pairs of a path in the sandbox and the contents of the job's file.
    pub settings: Vec<(PathBuf, Vec<u8>)>,
    /// In place of the home's entries of PATH.
    pub path: Vec<String>,
}

/// Which home an entry of PATH belongs to; none for a plain folder of programs.
pub(super) fn home_of(entry: &Path, env: &BTreeMap<String, String>) -> Option<(Manager, PathBuf)> {
    let text = entry.to_str()?;
    if let Some(start) = text.find("/.nvm/versions/node/") {
        return Some((Manager::Nvm, PathBuf::from(&text[..start + "/.nvm".len()])));
    }
    if let Some(root) = env.get("PYENV_ROOT").map(PathBuf::from).or_else(|| {
        let end = text.find("/.pyenv")? + "/.pyenv".len();
        Some(PathBuf::from(&text[..end]))
    }) && entry.starts_with(&root)
        && !entry.starts_with(root.join("versions"))
    {
        return Some((Manager::Pyenv, root));
    }
    let cargo = entry.parent()?;
    let is_cargo = cargo.file_name()? == ".cargo"
        || env.get("CARGO_HOME").is_some_and(|home| Path::new(home) == cargo)
        // A home of another name, of which steps are not told.
        || env.contains_key("RUSTUP_HOME")
            && !entry.starts_with("/usr")
            && entry.join("rustup").is_file();
    if is_cargo && entry.file_name()? == "bin" {
        let beside = || cargo.parent().map(|home| home.join(".rustup"));
        let dir = env.get("RUSTUP_HOME").map(PathBuf::from).or_else(beside)?;
        return Some((Manager::Rustup, dir));
    }
    tool_of(entry, env).map(|tool| (Manager::Folder, tool))
}

/// The folder that programs in `TOOL/bin` need, if that is not seen anyway.
pub(super) fn tool_of(programs: &Path, env: &BTreeMap<String, String>) -> Option<PathBuf> {
    let tool = programs.parent()?;
    let is_seen = tool.parent().is_none() || WATCHED.iter().any(|seen| tool.starts_with(seen));
    // A person's home, or a folder in it that holds more than one tool; a JDK is always shown.
    let is_more = env.get("HOME").is_some_and(|home| Path::new(home).starts_with(tool))
        || HOLD_MORE.iter().any(|name| tool.ends_with(name))
        || tool.join("release").is_file();
    let needs = ["lib", "lib64", "libexec"].iter().any(|name| tool.join(name).is_dir());
    let is_programs = PROGRAMS.iter().any(|name| programs.ends_with(name));
    (is_programs && needs && !is_seen && !is_more).then(|| tool.to_owned())
}

impl Home {
    /// Whether `cache.tools` names it.
    pub(super) fn is_among(&self, tools: &[String]) -> bool {
        tools
            .iter()
            .any(|tool| Manager::named(tool) == Some(self.manager) || Path::new(tool) == self.dir)
    }

    /// The names of its programs.
    pub(super) fn names(&self) -> Vec<String> {
        self.programs.iter().flat_map(|dir| names(dir)).collect()
    }

    /// What `cache.tools` calls it.
    pub(super) fn name(&self) -> String {
        match self.manager {
            Manager::Folder => self.dir.display().to_string(),
            manager => manager.as_str().to_owned(),
        }
    }

    /// Lists the host's files and directories that decide which versions [`Self::open`] selects.
    pub(super) fn selectors(&self) -> Vec<PathBuf> {
        let names: &[&str] = match self.manager {
            Manager::Rustup => &["toolchains"],
            Manager::Pyenv => &["version", "versions"],
            Manager::Nvm | Manager::Folder => &[],
        };
        names.iter().map(|name| self.dir.join(name)).collect()
    }

    pub(super) fn open(
        &self,
        query: &ToolQuery<'_>,
        env: &BTreeMap<String, String>,
    ) -> Result<Opened, PlatformError> {
        Ok(match self.manager {
            Manager::Rustup => self.open_rustup(query, env),
            Manager::Pyenv => match self.open_pyenv(query, env) {
                Err(_) if self.is_behind_jobs_python(query) => Opened::default(),
                // It goes by the same file, and brings a Python of its own.
                Err(why)
                    if why.starts_with(LACKS)
                        && BRING_PYTHON.iter().any(|it| query.words.contains(*it)) =>
                {
                    Opened::default()
                }
                opened => opened.map_err(PlatformError::Python)?,
            },
            Manager::Nvm => self.open_nvm(),
            Manager::Folder => self.open_folder(),
        })
    }

    /// Toolchains do not care where they stand, so they stand in the private home,
    /// the same for every user.
    fn open_rustup(&self, query: &ToolQuery<'_>, env: &BTreeMap<String, String>) -> Opened {
        let inside = Path::new(HOME).join(".rustup");
        let mut opened = Opened::default();
        for programs in &self.programs {
            // What a job installs goes to `.cargo/bin`.
            opened.binds.push(Bind::read_only(programs, inside.join("bin")));
            // Registries and mirrors; whoever fetched through one builds with it too. The job's other
            // steps see it only if they have that home.
            let config = programs.with_file_name("config.toml");
            if config.is_file() && !query.workspace.has_home() {
                opened
                    .binds
                    .push(Bind::read_only(config, Path::new(HOME).join(".cargo/config.toml")));
            }
        }
        // The job may have run `rustup default`.
        let settings = read_settings(query.workspace, &self.dir.join(RUSTUP_SETTINGS));
        let text = String::from_utf8_lossy(settings.as_deref().unwrap_or_default()).into_owned();
        let toolchains = self.toolchains(&text, query.words, env);
        opened.settings.extend(settings.map(|contents| (inside.join(RUSTUP_SETTINGS), contents)));
        for name in toolchains {
            let toolchain = self.dir.join("toolchains").join(&name);
            let at = inside.join("toolchains").join(&name);
            let real = fs::canonicalize(&toolchain).unwrap_or(toolchain);
            for part in names(&real) {
                // Manuals and other people's documentation, two thirds of a toolchain's files.
                if part != "share" {
                    opened.binds.push(Bind::read_only(real.join(&part), at.join(&part)));
                }
            }
        }
        opened.path.push(format!("{HOME}/.rustup/bin"));
        opened
    }

    /// The default toolchain, those of the job's folders, and those that the step, its files or its environment name.
    fn toolchains(
        &self,
        settings: &str,
        words: &BTreeSet<String>,
        env: &BTreeMap<String, String>,
    ) -> Vec<String> {
        let chosen = Vec::from_iter(settings.lines().filter_map(|line| {
            let (key, value) = line.split_once('=')?;
            // `rustup override set` names the folder.
            let key = key.trim().trim_matches('"');
            (key == "default_toolchain" || key.starts_with(CONSTANT_WORK))
                .then(|| value.trim().trim_matches('"'))
        }));
        let wanted = env.get("RUSTUP_TOOLCHAIN").cloned();
        let named = |name: &str| {
            words.iter().chain(&wanted).any(|word| {
                name.strip_prefix(word.as_str())
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', '.']))
            })
        };
        let mut all = names(&self.dir.join("toolchains"));
        all.retain(|name| chosen.contains(&name.as_str()) || named(name));
        all
    }

    /// Scripts of a Python name their interpreter by its path, so versions stand where
    /// they stand outside. The step has neither pyenv nor its shims: where these would choose another one, this says why.
    fn open_pyenv(
        &self,
        query: &ToolQuery<'_>,
        env: &BTreeMap<String, String>,
    ) -> Result<Opened, String> {
        if let Some(word) = CHOOSES.iter().find(|word| query.script.contains(**word)) {
            return Err(format!(
                "the script mentions `{}`, so it may switch versions",
                word.trim_end()
            ));
        }
        let installed = names(&self.dir.join("versions"));
        let said = query.python.or_else(|| env.get("PYENV_VERSION").map(String::as_str));
        let chosen = match said.filter(|it| !it.is_empty()) {
            Some(said) => versions(said, &installed)?,
            None => {
                let global = File::open(self.dir.join("version")).ok().and_then(version_in);
                local_versions(query, &global.unwrap_or_default(), &installed)?
            }
        };
        let mut opened = Opened::default();
        for name in chosen {
            let dir = self.dir.join("versions").join(name);
            opened.path.extend(dir.join("bin").to_str().map(str::to_owned));
            opened.binds.push(Bind::same(&dir));
        }
        Ok(opened)
    }

    /// As `setup-python` or a virtual environment puts one on PATH.
    fn is_behind_jobs_python(&self, query: &ToolQuery<'_>) -> bool {
        let is_own =
            |place: &&Place| matches!(place, Place::Machine(dir) if self.programs.contains(dir));
        query.path.iter().take_while(|place| !is_own(place)).any(|place| match place {
            Place::Job(dir) => query
                .workspace
                .host_path(&Path::new(dir).join("python3"))
                .symlink_metadata()
                .is_ok(),
            Place::Machine(_) => false,
        })
    }

    fn open_folder(&self) -> Opened {
        let programs = self.programs.iter().filter_map(|dir| dir.to_str().map(str::to_owned));
        Opened { binds: vec![Bind::same(&self.dir)], path: programs.collect(), ..Opened::default() }
    }

    fn open_nvm(&self) -> Opened {
        let mut opened = Opened::default();
        for programs in &self.programs {
            let Some(dir) = programs.parent() else { continue };
            opened.path.extend(programs.to_str().map(str::to_owned));
            opened.binds.push(Bind::same(dir));
        }
        opened
    }
}

/// What the nearest `.python-version` says, from the working directory up: as pyenv's own
/// programs look for it, whether it is declared or not. An error where the step may go to a folder that says otherwise.
fn local_versions<'a>(
    query: &ToolQuery<'_>,
    global: &str,
    installed: &'a [String],
) -> Result<Vec<&'a String>, String> {
    let Ok(workspace) = query.workspace.open() else { return versions(global, installed) };
    let nearest = |folder: &Path| {
        let said = folder.ancestors().find_map(|it| version_of(&workspace, it)).transpose()?;
        versions(said.as_deref().unwrap_or(global), installed)
    };
    let here = Path::new(query.working_directory);
    let here = here.strip_prefix(".").unwrap_or(here);
    let leaves = [UP, "GITHUB_WORKSPACE"].iter().any(|word| query.words.contains(*word));
    let mut others: Vec<PathBuf> =
        here.ancestors().filter(|_| leaves).map(Path::to_owned).collect();
    query.inputs.visit(&mut |path, entry| {
        if matches!(entry, Entry::Directory(_))
            && !path.split('/').any(|it| OF_OTHERS.contains(&it))
        {
            let folder = PathBuf::from(&to_os_name(path));
            let is_named = path.rsplit('/').next().is_some_and(|name| query.words.contains(name));
            if is_named || folder.starts_with(here) && version_of(&workspace, &folder).is_some() {
                others.push(folder);
            }
        }
    });
    let chosen = nearest(here)?;
    match others.iter().find(|folder| nearest(folder).as_ref() != Ok(&chosen)) {
        Some(other) => Err(format!(
            "`./{}` selects a different version through `{VERSION_FILE}`",
            other.display()
        )),
        None => Ok(chosen),
    }
}

/// None where the folder has no such file. Through no link: the workspace is the job's.
fn version_of(workspace: &Dir, folder: &Path) -> Option<Result<String, String>> {
    let dir = workspace.beneath(&Path::new(".").join(folder)).ok()?;
    match dir.kind(VERSION_FILE.as_ref()).ok()?? {
        Kind::Symlink => Some(Err(format!("`{VERSION_FILE}` is a symlink"))),
        _ => version_in(dir.file(Path::new(VERSION_FILE)).ok()?).map(Ok),
    }
}

/// Those that are installed of a list with colons. The system's is behind them on PATH.
fn versions<'a>(said: &str, installed: &'a [String]) -> Result<Vec<&'a String>, String> {
    let (before, behind) = said.split_once("system").unwrap_or((said, ""));
    let found: Vec<&String> = before.split(':').filter_map(|it| latest(it, installed)).collect();
    if behind.split(':').any(|it| latest(it, installed).is_some()) {
        Err("`system` is listed before a version installed by pyenv".to_owned())
    } else if found.is_empty() && !said.is_empty() && before == said {
        Err(format!("{LACKS} `{said}`"))
    } else {
        Ok(found)
    }
}

/// The first word of each line, with colons between them, as in PYENV_VERSION.
fn version_in(file: File) -> Option<String> {
    let mut text = String::new();
    file.take(VERSION_FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
    let words = text.lines().filter_map(|line| line.split_whitespace().next());
    Some(words.filter(|word| !word.starts_with('#')).collect::<Vec<_>>().join(":"))
}

/// The version of this name; else, as `pyenv latest` has it, the newest release whose name begins so.
fn latest<'a>(version: &str, installed: &'a [String]) -> Option<&'a String> {
    let version = version.strip_prefix("python-").unwrap_or(version);
    let numbers = |name: &str| {
        let rest = name.strip_prefix(version)?.strip_prefix(['.', '-'])?;
        rest.split(['.', '-']).map(|it| it.parse().ok()).collect::<Option<Vec<u32>>>()
    };
    let releases = installed.iter().filter_map(|name| Some((numbers(name)?, name)));
    installed.iter().find(|name| *name == version).or(releases.max().map(|it| it.1))
}

/// Names in a folder that are UTF-8, sorted. None where it cannot be listed.
pub(super) fn names(dir: &Path) -> Vec<String> {
    let Ok(listing) = fs::read_dir(dir) else { return Vec::new() };
    let mut names: Vec<String> =
        listing.flatten().filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_version_is_the_newest_release_that_begins_so() {
        let installed =
            ["3.1.5", "3.12.10", "3.12.9", "3.13.0rc1", "3.12.11t", "pypy3.10-7.3.17", "web"];
        let installed = installed.map(str::to_owned);
        for (version, want) in [
            ("3.12", "3.12.10"),
            ("python-3.1", "3.1.5"),
            ("3", "3.12.10"),
            ("pypy3.10", "pypy3.10-7.3.17"),
            ("web", "web"),
            ("3.13", ""),
            ("", ""),
            ("../3.1.5", ""),
        ] {
            assert_eq!(latest(version, &installed).map_or("", String::as_str), want, "{version}");
        }
        let count = |said| versions(said, &installed).ok().map(|all| all.len());
        let lists = ["", "system", "3.12:3.8:web", "3.12:system", "system:3.12", "3.8"];
        assert_eq!(lists.map(count), [Some(0), Some(0), Some(2), Some(1), None, None]);
    }
}
