//! Offers the machine's own tools to setup actions in `RUNNER_TOOL_CACHE`.
//!
//! The tool cache has the same layout as on GitHub's runner: a directory `TOOL/VERSION/ARCH`, with
//! an empty file `ARCH.complete` beside it.
//!
//! # Design
//!
//! - Node and npm are copies. The npm of Node.js 24.19.0 resolves a symlink to node, so with
//!   symlinks `npm install --global` would write to the machine's directories.
//! - Python is a virtual environment that appears as a full installation only to uv and Poetry. In
//!   an installation made of symlinks, coverage.py would also measure the standard library.
//! - Go consists of symlinks, so a step that writes through them changes the machine's Go.
//! - JDKs are not offered, because `keytool` would write through the symlinks to the machine's JDK.
//! - If jobs run as separate users, each job has a fresh tool cache. Otherwise one project could
//!   install programs that another project runs.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use steading_cas::remove_tree;

use crate::passable::closed_to_others;
use crate::workspace::Workspace;

/// Most installations of one tool that are offered.
const FOUND_MAX: usize = 100;

/// Longest time in which a program says its version, and how often it is asked whether it has.
const VERSION_MAX: Duration = Duration::from_secs(10);
const VERSION_POLL: Duration = Duration::from_millis(2);

/// Most bytes of that.
const VERSION_BYTES_MAX: usize = 4 << 10;

/// Programs that come with node.
const BESIDE_NODE: [&str; 3] = ["npm", "npx", "corepack"];

/// Runs when an offered Python starts: pip is found where the machine has it, unless the job has installed its own.
const BESIDE_PYTHON: &str = "import sys, importlib.machinery as m; \
    sys.meta_path.append(type('Given', (), {'find_spec': staticmethod(\
    lambda name, path=None, target=None, m=m: m.PathFinder.find_spec(name, [PACKAGES], target) \
    if name == 'pip' else None)}))\n";

/// Likewise: to uv, when that asks what it is, it is an installation. uv passes over a virtual environment on PATH, for
/// `--system` and for its own ones, and takes the machine's next Python without a word. To be one for all would take a
/// copy of the standard library: behind links, coverage.py measures that too.
/// Debian's would then name folders below `local`, were its scheme not held.
const FOR_UV: &str = "import os, sys; sys.flags.isolated and os.path.exists('/proc/self/cmdline') \
    and os.path.exists(sys.prefix + '/lib/python3.%d/site-packages/steading-uv.pth' % sys.version_info[1]) \
    and b'get_interpreter_info' in open('/proc/self/cmdline', 'rb').read() and (\
    vars(sys).update(base_prefix=sys.prefix, base_exec_prefix=sys.prefix, _base_executable=os.path.realpath(sys.executable)), \
    setattr(__import__('sysconfig'), 'get_preferred_scheme', lambda key: 'posix_' + key))\n";

/// Likewise it is its own base to Poetry and its probes: without an environment of its own, Poetry installs into the base, and
/// removes from it. Not to the virtualenv in the same process, which has to find the standard library.
const FOR_POETRY: &str = "import sys; sys.__getattr__ = lambda name, sys=sys: sys.prefix if name == 'real_prefix' \
    and (sys._getframe(1).f_globals.get('__name__', '').startswith('poetry.') \
    or sys.flags.isolated and '__file__' not in sys._getframe(1).f_globals) else object.__getattribute__(sys, name)\n";

/// What an offered Python before 3.12 gets a copy of, by its name up to the version: without its own metadata setuptools knows none of its commands.
const SETUPTOOLS: [&str; 4] = ["setuptools", "pkg_resources", "_distutils_hack", "distutils"];

/// Ends the name of a file beside what an agent offered, and will offer anew.
const OFFERED: &str = "steading";

/// One installation of the machine's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tool {
    name: &'static str,
    version: String,
    content: Content,
}

/// How it is offered. Where programs install others beside themselves, that has to be the job's
/// own affair and not the machine's.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Content {
    /// A folder with `bin` and all else that it needs.
    Folder(PathBuf),
    /// A copy of `node` from this folder, which takes the folder above its own for its home.
    Node(PathBuf),
    /// An environment of this Python, whose packages are in the folder `packages`.
    Python { program: PathBuf, minor: String, packages: Option<PathBuf> },
}

/// Where to look.
#[derive(Clone, Debug)]
pub(crate) struct Where {
    pub(crate) path: String,
    /// Of whoever runs the steps, if that is the agent's own user.
    pub(crate) home: Option<PathBuf>,
    pub(crate) pyenv: Option<PathBuf>,
}

/// What the machine has of the tools that an action of this name sets up. Blocks.
/// `earlier`: of the job's actions, for which tools have been offered: it may have installed into these.
pub(super) fn find(action: &str, earlier: &[String], at: &Where) -> Vec<Tool> {
    let names = |action: &str, tool| action.to_ascii_lowercase().contains(tool);
    let wants = |tool| names(action, tool) && !earlier.iter().any(|it| names(it, tool));
    let folders = std::env::split_paths(&at.path).filter(|folder| folder.is_absolute());
    let folders: Vec<PathBuf> = folders.collect();
    let mut found = Vec::new();
    if wants("node") {
        found.extend(folders.iter().filter_map(|folder| node(folder)));
    }
    if wants("python") {
        let given = at.pyenv.clone().or_else(|| at.home.as_ref().map(|home| home.join(".pyenv")));
        found.extend(given.iter().flat_map(|root| pyenv(&root.join("versions"))));
        found.extend(folders.iter().flat_map(|folder| pythons(folder)));
    }
    if wants("go") {
        found.extend(folders.iter().filter_map(|folder| go(folder)));
    }
    // The first one of a version is what a person would get.
    let mut known = BTreeSet::new();
    found.retain(|tool: &Tool| known.insert((tool.name, tool.version.clone())));
    found.truncate(FOUND_MAX);
    found
}

/// Puts the tools where the job's actions look, those that its user gets to. What an action put
/// there itself stays. Blocks.
pub(super) fn offer(tools: &[Tool], workspace: &Workspace) -> io::Result<()> {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "x64",
        "aarch64" => "arm64",
        other => other,
    };
    let mut failed = Ok(());
    // What the machine has no more would be taken for the best version. Users of their own begin with nothing.
    for name in
        BTreeSet::from_iter(tools.iter().map(|it| it.name).filter(|_| workspace.user().is_none()))
    {
        let folder = workspace.outside(&workspace.seen().tools.join(name));
        let is_gone =
            |version: &str| !tools.iter().any(|it| it.name == name && it.version == version);
        for gone in named(&folder, is_gone).map(|version| folder.join(version)) {
            if gone.join(format!("{arch}.{OFFERED}")).exists() {
                failed = failed.and(remove_tree(&gone));
            }
        }
    }
    for tool in tools {
        // One that cannot be offered is no reason to lack the others.
        if let Err(error) = put(tool, arch, workspace) {
            let what = format!("{} {}: {error}", tool.name, tool.version);
            failed = Err(io::Error::new(error.kind(), what));
        }
    }
    failed
}

fn put(
    Tool { name, version, content }: &Tool,
    arch: &str,
    workspace: &Workspace,
) -> io::Result<()> {
    let (Content::Folder(source) | Content::Node(source) | Content::Python { program: source, .. }) =
        content;
    if workspace.user().is_some() && !closed_to_others(source)?.is_empty() {
        return Ok(());
    }
    let folder = workspace.make_folder(&workspace.seen().tools.join(name).join(version))?;
    let (at, complete) = (folder.path().join(arch), format!("{arch}.complete"));
    let offered = folder.path().join(format!("{arch}.{OFFERED}"));
    if folder.path().join(&complete).exists() && !offered.exists() {
        return Ok(());
    }
    // The machine may have another one by now, and an earlier job have changed this one.
    remove_tree(&at)?;
    fs::write(&offered, "")?;
    match content {
        Content::Folder(place) => put_folder(place, &at)?,
        Content::Node(place) => put_node(place, &at)?,
        Content::Python { program, minor, packages } => {
            put_python(program, (version, minor), packages.as_deref(), &at)?;
        }
    }
    if workspace.user().is_some() {
        give(workspace, &at)?;
    }
    fs::write(folder.path().join(complete), "")
}

/// By links to each program, so that a cached step sees the machine's and needs no copy.
fn put_folder(place: &Path, at: &Path) -> io::Result<()> {
    link_each(&place.join("bin"), &at.join("bin"), |_| true)?;
    link_each(place, at, |name| name != "bin")
}

/// Links to these entries of a folder, if there is one: what a job puts beside them is its own.
fn link_each(from: &Path, to: &Path, wants: impl Fn(&str) -> bool) -> io::Result<()> {
    named(from, wants).try_for_each(|name| {
        fs::create_dir_all(to)?;
        symlink(from.join(&name), to.join(&name))
    })
}

fn named(folder: &Path, wants: impl Fn(&str) -> bool) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|it| it.file_name().into_string().ok()).filter(move |name| wants(name))
}

/// The folder above the `bin` in which a program really is.
fn prefix(program: &Path) -> io::Result<PathBuf> {
    Ok(program.canonicalize()?.ancestors().nth(2).unwrap_or(Path::new("/")).to_owned())
}

fn put_node(place: &Path, at: &Path) -> io::Result<()> {
    fs::create_dir_all(at.join("bin"))?;
    fs::copy(place.join("node"), at.join("bin/node"))?;
    // That of conda looks for its libraries from where it is.
    let libraries = prefix(&place.join("node"))?.join("lib");
    if named(&libraries, |name| name.starts_with("libnode.so")).next().is_some() {
        link_each(&libraries, &at.join("lib"), |name| name.contains(".so"))?;
    }
    for name in BESIDE_NODE {
        let Ok(mut to) = place.join(name).canonicalize() else { continue };
        // npm replaces only those links that lead into its own packages, and changes these.
        if let Some(all) = to.ancestors().find(|it| it.ends_with("node_modules"))
            && let Ok(within) = to.strip_prefix(all)
            && let Some(package) = within.iter().next()
            && is_whole(&all.join(package))
        {
            let own = at.join("lib/node_modules").join(package);
            if !own.exists() {
                copy_all(&all.join(package), &own)?;
            }
            to = Path::new("../lib/node_modules").join(within);
        }
        symlink(to, at.join("bin").join(name))?;
    }
    Ok(())
}

/// A distribution may have put what a package needs beside it, where a copy would not find that.
fn is_whole(package: &Path) -> bool {
    let text = fs::read(package.join("package.json")).unwrap_or_default();
    let about: serde_json::Value = serde_json::from_slice(&text).unwrap_or_default();
    let mut needs = about["dependencies"].as_object().into_iter().flatten();
    needs.all(|(name, _)| {
        package.join("node_modules").join(name).symlink_metadata().is_ok_and(|it| it.is_dir())
    })
}

fn copy_all(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (kind, from, to) = (entry.file_type()?, entry.path(), to.join(entry.file_name()));
        match kind {
            _ if from.ends_with("__pycache__") => (),
            _ if kind.is_dir() => copy_all(&from, &to)?,
            _ if kind.is_symlink() => symlink(fs::read_link(from)?, to)?,
            _ => drop(fs::copy(from, to)?),
        }
    }
    Ok(())
}

/// As `python -m venv` makes it, in no time.
fn put_python(
    program: &Path,
    (version, minor): (&str, &str),
    packages: Option<&Path>,
    at: &Path,
) -> io::Result<()> {
    let (bin, own) = (at.join("bin"), at.join(format!("lib/python3.{minor}/site-packages")));
    fs::create_dir_all(&bin)?;
    fs::create_dir_all(&own)?;
    let home = program.parent().unwrap_or(Path::new("/"));
    let home = home.display();
    let settings =
        format!("home = {home}\ninclude-system-site-packages = false\nversion = {version}\n");
    fs::write(at.join("pyvenv.cfg"), settings)?;
    for name in ["python".to_owned(), "python3".to_owned(), format!("python3.{minor}")] {
        symlink(program, bin.join(name))?;
    }
    fs::write(own.join("steading-uv.pth"), FOR_UV)?;
    fs::write(own.join("steading-poetry.pth"), FOR_POETRY)?;
    // Without these CMake and pkg-config take another Python of the machine, and say nothing. Through links to headers
    // uv would write.
    let (base, python) = (prefix(program)?, format!("python3.{minor}"));
    link_each(&base.join("lib/pkgconfig"), &at.join("lib/pkgconfig"), |name| {
        name.starts_with("python")
    })?;
    let config = base.join(format!("bin/{python}-config"));
    for name in ["python3", &python].iter().filter(|_| config.exists()) {
        // It looks for the rest from where it is called.
        let quoted = config.to_string_lossy().replace('\'', r"'\''");
        put_script(&bin.join(format!("{name}-config")), &format!("'{quoted}'"))?;
    }
    let Some(packages) = packages else { return Ok(()) };
    if minor.parse().is_ok_and(|minor: u32| minor < 12) {
        put_setuptools(packages, &own)?;
    }
    let packages = serde_json::Value::from(packages.to_string_lossy()).to_string();
    fs::write(own.join("steading.pth"), BESIDE_PYTHON.replace("PACKAGES", &packages))?;
    for name in ["pip".to_owned(), "pip3".to_owned(), format!("pip3.{minor}")] {
        put_script(&bin.join(name), "\"$(dirname \"$0\")/python\" -m pip")?;
    }
    Ok(())
}

fn put_setuptools(packages: &Path, own: &Path) -> io::Result<()> {
    for name in named(packages, |name| SETUPTOOLS.contains(&name.split('-').next().unwrap_or(name)))
    {
        let (from, to) = (packages.join(&name), own.join(&name));
        if from.is_dir() {
            copy_all(&from, &to)?
        } else {
            fs::copy(from, &to).map(drop)?
        }
        // Without a list of its files, as a distribution may have it, pip replaces only what has the older form.
        if to.join("METADATA").exists() && !to.join("RECORD").exists() {
            fs::rename(to.join("METADATA"), to.join("PKG-INFO"))?;
            fs::rename(&to, to.with_extension("egg-info"))?;
        }
    }
    Ok(())
}

fn put_script(at: &Path, command: &str) -> io::Result<()> {
    fs::write(at, format!("#!/bin/sh\nexec {command} \"$@\"\n"))?;
    fs::set_permissions(at, fs::Permissions::from_mode(0o755))
}

/// To the user of the job's steps, with all that is in it.
fn give(workspace: &Workspace, path: &Path) -> io::Result<()> {
    workspace.own(path)?;
    if !fs::symlink_metadata(path)?.is_dir() {
        return Ok(());
    }
    fs::read_dir(path)?.flatten().try_for_each(|entry| give(workspace, &entry.path()))
}

fn node(folder: &Path) -> Option<Tool> {
    let version = said(&folder.join("node"), &["--version"])?;
    let version = version.strip_prefix('v')?.trim().to_owned();
    Some(Tool { name: "node", version, content: Content::Node(folder.to_owned()) })
}

/// What pyenv installed, a folder for each version.
fn pyenv(versions: &Path) -> Vec<Tool> {
    let is_version = |name: &str| name.split('.').all(|part| part.parse::<u32>().is_ok());
    let found = named(versions, is_version).filter_map(|version| {
        let minor = version.strip_prefix("3.")?.split('.').next()?.to_owned();
        let program = versions.join(&version).join("bin/python");
        let packages = versions.join(&version).join(format!("lib/python3.{minor}/site-packages"));
        let packages = Some(packages).filter(|packages| packages.is_dir());
        program.exists().then_some(Tool {
            name: "Python",
            version,
            content: Content::Python { program, minor, packages },
        })
    });
    found.collect()
}

/// `python3.11` and its like.
fn pythons(folder: &Path) -> Vec<Tool> {
    // pyenv's, each of which takes a second to start another one.
    if folder.ends_with("shims") {
        return Vec::new();
    }
    // A shim starts another one, which is found where it is.
    const ASK: &str = "import os, platform, sys; print(platform.python_version())
print(os.path.realpath(sys.executable))
try: import pip; print(os.path.dirname(os.path.dirname(pip.__file__)))
except ImportError: pass";
    let found = named(folder, |_| true).filter_map(|name| {
        let minor = name.strip_prefix("python3.")?;
        minor.parse::<u32>().ok()?;
        let program = folder.join(&name);
        let said = said(&program, &["-c", ASK])?;
        let mut lines = said.lines().map(str::trim);
        let (version, real) = (lines.next()?.to_owned(), lines.next().map(PathBuf::from));
        if real.is_some() && real != program.canonicalize().ok() {
            return None;
        }
        let packages = lines.next().map(PathBuf::from);
        let (minor, packages) = (minor.to_owned(), packages.filter(|packages| packages.is_dir()));
        let content = Content::Python { program, minor, packages };
        Some(Tool { name: "Python", version, content })
    });
    found.collect()
}

/// `go` lies in `bin` of a folder that says its version.
fn go(folder: &Path) -> Option<Tool> {
    let program = folder.join("go").canonicalize().ok()?;
    let root =
        program.parent().filter(|bin| bin.file_name() == Some(OsStr::new("bin")))?.parent()?;
    let text = fs::read_to_string(root.join("VERSION")).ok()?;
    let version = text.lines().next()?.strip_prefix("go")?.to_owned();
    Some(Tool { name: "go", version, content: Content::Folder(root.to_owned()) })
}

/// What a program prints, if it ends well and soon.
fn said(program: &Path, arguments: &[&str]) -> Option<String> {
    if !program.is_file() {
        return None;
    }
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    let mut out = child.stdout.take()?;
    let until = Instant::now() + VERSION_MAX;
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break status,
            Ok(None) if Instant::now() < until => std::thread::park_timeout(VERSION_POLL),
            _ => {
                // A pyenv that waits for a lock, say.
                let _ = child.kill();
                let _ = child.wait();
                return None;
            }
        }
    };
    // Something that it left running may keep the pipe open: what is there is all.
    fcntl(&out, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).ok()?;
    let mut bytes = vec![0; VERSION_BYTES_MAX];
    let length = out.read(&mut bytes).ok()?;
    let said = String::from_utf8(bytes[..length].to_vec()).ok()?;
    (status.success() && !said.trim().is_empty()).then_some(said)
}

#[cfg(test)]
mod tests;
