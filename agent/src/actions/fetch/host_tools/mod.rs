//! Adds the machine's installed tools to `RUNNER_TOOL_CACHE`, so that actions such as `setup-node`
//! need not download them.
//!
//! The tool cache has the same layout as on GitHub's runner: a directory `TOOL/VERSION/ARCH`, with
//! an empty file `ARCH.complete` beside it.
//!
//! # Design
//!
//! - Node.js and npm are copied. With a symlink to `node`, the npm of Node.js 24.19.0 would follow
//!   the link, and `npm install --global` would write to the machine's directories.
//! - Python is a virtual environment, because in an installation made of symlinks coverage.py would
//!   also measure the standard library. Startup hooks make uv and Poetry treat the environment as a
//!   full installation.
//! - Go is symlinked, so a step that writes through the links changes the machine's Go.
//! - JDKs are not added, because `keytool` would write through the symlinks to the machine's JDK.
//! - An installation is offered only if the job sees the same files as the agent. A setup action
//!   would otherwise report success, and steps would run another version from `PATH`.
//! - If jobs run as separate users, each job has a fresh tool cache. Otherwise one project could
//!   install programs that another project runs.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use steading_cas::remove_tree;

use crate::exec::job_file_access::open_for;
use crate::exec::workspace::Workspace;

/// Maximum number of tool installations added to the tool cache at once.
const FOUND_MAX: usize = 100;

/// Timeout for a program to print its version. `VERSION_POLL` is the interval for checking whether
/// it has exited.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);
const VERSION_POLL: Duration = Duration::from_millis(2);

/// Maximum number of bytes read from a program's version output.
const VERSION_BYTES_MAX: usize = 4 << 10;

/// Programs that are installed with Node.js.
const NODE_COMPANIONS: [&str; 3] = ["npm", "npx", "corepack"];

/// A `.pth` startup hook that imports pip from the host's Python, unless the job has installed its
/// own.
const PIP_HOOK: &str = "import sys, importlib.machinery as m; \
    sys.meta_path.append(type('Given', (), {'find_spec': staticmethod(\
    lambda name, path=None, target=None, m=m: m.PathFinder.find_spec(name, [PACKAGES], target) \
    if name == 'pip' else None)}))\n";

/// A `.pth` startup hook that makes the virtual environment look like a full installation to uv's
/// interpreter probe.
///
/// uv skips a virtual environment on PATH, both for `--system` and for creating environments, and
/// silently uses the host's next Python. A real installation would need a copy of the standard
/// library, because coverage.py measures a symlinked one. The hook also fixes the install scheme,
/// since Debian's Python would otherwise use directories below `local`.
const UV_HOOK: &str = "import os, sys; sys.flags.isolated and os.path.exists('/proc/self/cmdline') \
    and os.path.exists(sys.prefix + '/lib/python3.%d/site-packages/steading-uv.pth' % sys.version_info[1]) \
    and b'get_interpreter_info' in open('/proc/self/cmdline', 'rb').read() and (\
    vars(sys).update(base_prefix=sys.prefix, base_exec_prefix=sys.prefix, _base_executable=os.path.realpath(sys.executable)), \
    setattr(__import__('sysconfig'), 'get_preferred_scheme', lambda key: 'posix_' + key))\n";

/// A `.pth` startup hook that makes Poetry treat the virtual environment as a full Python
/// installation.
///
/// If Poetry has no environment of its own, it installs and removes packages in the base
/// installation, which would be the host's Python. The hook does not affect virtualenv in the same
/// process, because virtualenv must find the standard library.
const POETRY_HOOK: &str = "import sys; sys.__getattr__ = lambda name, sys=sys: sys.prefix if name == 'real_prefix' \
    and (sys._getframe(1).f_globals.get('__name__', '').startswith('poetry.') \
    or sys.flags.isolated and '__file__' not in sys._getframe(1).f_globals) else object.__getattribute__(sys, name)\n";

/// Name prefixes of the packages that are copied into environments for Python before 3.12. The
/// metadata is included, because setuptools cannot find its commands without it.
const SETUPTOOLS: [&str; 4] = ["setuptools", "pkg_resources", "_distutils_hack", "distutils"];

/// Suffix of the marker file that identifies a tool cache entry as created by the agent. Such
/// entries are recreated for each job. The file holds the path of the host's installation.
const MARKER_SUFFIX: &str = "steading";

/// A tool installation found on the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Tool {
    name: &'static str,
    version: String,
    content: Content,
}

/// How a tool is placed in the tool cache. Packages that the tool installs must end up in the job's
/// directory, not in the host's.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Content {
    /// A self-contained directory with a `bin` subdirectory.
    Directory(PathBuf),
    /// The directory that contains `node`. The binary is copied, because it uses the parent of its
    /// own directory as the install prefix.
    Node(PathBuf),
    /// A virtual environment based on `program`. `packages` is the host's directory that contains
    /// pip.
    Python { program: PathBuf, minor: String, packages: Option<PathBuf> },
}

impl Content {
    /// Returns the host's file or directory that the entry is made from.
    fn source(&self) -> PathBuf {
        match self {
            Self::Directory(source) | Self::Python { program: source, .. } => source.clone(),
            Self::Node(bin) => bin.join("node"),
        }
    }
}

/// The locations to search for installed tools.
#[derive(Clone, Debug)]
pub(crate) struct ToolSearchPaths {
    pub(crate) path: String,
    /// The agent user's home directory. Set only if steps run as that user.
    pub(crate) home: Option<PathBuf>,
    pub(crate) pyenv: Option<PathBuf>,
}

/// Finds the host's installations of the tools that an action named `action` sets up. Performs
/// blocking I/O.
///
/// `earlier` lists the job's previous actions. Their tools are skipped, because the job may already
/// have installed packages into them.
pub(super) fn find(action: &str, earlier: &[String], at: &ToolSearchPaths) -> Vec<Tool> {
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
    // If a version is installed twice, keep the first installation found, which is the one that the
    // user would run.
    let mut known = BTreeSet::new();
    found.retain(|tool: &Tool| known.insert((tool.name, tool.version.clone())));
    found.truncate(FOUND_MAX);
    found
}

/// Adds the tools that the job can access to the tool cache. Entries that an action
/// installed are left alone. Performs blocking I/O.
pub(super) fn offer(tools: &[Tool], workspace: &Workspace) -> io::Result<()> {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "x64",
        "aarch64" => "arm64",
        other => other,
    };
    // A dedicated user's tool cache starts empty.
    let mut failed =
        if workspace.user().is_none() { remove_outdated(tools, arch, workspace) } else { Ok(()) };
    for tool in tools {
        // Continue with the other tools if one fails.
        if let Err(error) = put(tool, arch, workspace) {
            let what = format!("{} {}: {error}", tool.name, tool.version);
            failed = Err(io::Error::new(error.kind(), what));
        }
    }
    failed
}

/// Removes the entries of earlier jobs whose installation is gone, replaced or hidden from this
/// job, so that no action selects a broken entry.
fn remove_outdated(found: &[Tool], arch: &str, workspace: &Workspace) -> io::Result<()> {
    let cache = workspace.host_path(&workspace.step_paths().tools);
    for name in entry_names(&cache, |_| true) {
        let versions = Vec::from_iter(found.iter().filter(|it| it.name == name));
        for version in entry_names(&cache.join(&name), |_| true) {
            let entry = cache.join(&name).join(&version);
            let marker = entry.join(format!("{arch}.{MARKER_SUFFIX}"));
            let Ok(source) = fs::read(marker) else { continue };
            let source = Path::new(OsStr::from_bytes(&source));
            let is_replaced =
                !versions.is_empty() && versions.iter().all(|it| it.version != version);
            if is_replaced || !source.exists() || !is_same_for_job(workspace, source) {
                remove_tree(&entry)?;
            }
        }
    }
    Ok(())
}

fn put(
    Tool { name, version, content }: &Tool,
    arch: &str,
    workspace: &Workspace,
) -> io::Result<()> {
    let source = content.source();
    if !is_same_for_job(workspace, &source) {
        return Ok(());
    }
    // Steps may already be running and can replace anything in the tool cache, so use the handle
    // and follow no symlinks.
    let dir = workspace.create_dir(&workspace.step_paths().tools.join(name).join(version))?;
    let (complete, marker) = (format!("{arch}.complete"), format!("{arch}.{MARKER_SUFFIX}"));
    if dir.kind(complete.as_ref())?.is_some() && dir.kind(marker.as_ref())?.is_none() {
        return Ok(());
    }
    // Recreate the entry, because the host's installation may have changed or an earlier job may
    // have modified the entry.
    [complete.as_str(), arch, marker.as_str()].into_iter().try_for_each(|name| dir.remove(name))?;
    // For a dedicated user, build the entry where the job cannot reach it.
    let staging = match workspace.root().parent().filter(|_| workspace.user().is_some()) {
        Some(slot) => slot.to_owned(),
        None => dir.fd_path(),
    };
    let staging = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir_in(staging)?;
    let at = staging.path().join(arch);
    match content {
        Content::Directory(place) => put_directory(place, &at)?,
        Content::Node(place) => put_node(place, &at)?,
        Content::Python { program, minor, packages } => {
            let packages = packages.as_deref().filter(|it| is_same_for_job(workspace, it));
            put_python(program, (version, minor), packages, &at)?;
        }
    }
    if !links_work_in_job(workspace, &at)? {
        return Ok(());
    }
    if workspace.user().is_some() {
        chown_recursively(workspace, &at)?;
    }
    workspace.replace_in(&dir, &marker, source.as_os_str().as_bytes())?;
    fs::rename(at, dir.fd_path().join(arch))?;
    workspace.replace_in(&dir, &complete, b"")
}

/// Whether every absolute symlink below `dir` leads to the same file for the job as for the agent.
fn links_work_in_job(workspace: &Workspace, dir: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (kind, path) = (entry.file_type()?, entry.path());
        let works = if kind.is_symlink() {
            let target = fs::read_link(path)?;
            target.is_relative() || !target.exists() || is_same_for_job(workspace, &target)
        } else {
            !kind.is_dir() || links_work_in_job(workspace, &path)?
        };
        if !works {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the job can read the host's file or directory at `path`. An overlay changes a file's
/// device and inode, so this compares the size and modification time.
fn is_same_for_job(workspace: &Workspace, path: &Path) -> bool {
    let version = |it: fs::Metadata| it.is_file().then(|| (it.len(), it.modified().ok()));
    let for_job = open_for(workspace, path).ok().flatten();
    let for_job = for_job.and_then(|opened| fs::File::from(opened).metadata().ok());
    for_job.zip(fs::metadata(path).ok()).is_some_and(|(job, host)| version(job) == version(host))
}

/// Adds a tool as individual symlinks, so that the job uses the host's binaries without copying
/// them.
fn put_directory(place: &Path, at: &Path) -> io::Result<()> {
    link_each(&place.join("bin"), &at.join("bin"), |_| true)?;
    link_each(place, at, |name| name != "bin")
}

/// Creates a symlink in `to` for each entry of `from` that matches the filter. Files that the job
/// adds to `to` do not affect the host.
fn link_each(from: &Path, to: &Path, wants: impl Fn(&str) -> bool) -> io::Result<()> {
    entry_names(from, wants).try_for_each(|name| {
        fs::create_dir_all(to)?;
        symlink(from.join(&name), to.join(&name))
    })
}

fn entry_names(folder: &Path, wants: impl Fn(&str) -> bool) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.filter_map(|it| it.file_name().into_string().ok()).filter(move |name| wants(name))
}

/// Returns a program's install prefix: the parent of its `bin` directory, after resolving symlinks.
fn prefix(program: &Path) -> io::Result<PathBuf> {
    Ok(program.canonicalize()?.ancestors().nth(2).unwrap_or(Path::new("/")).to_owned())
}

fn put_node(place: &Path, at: &Path) -> io::Result<()> {
    fs::create_dir_all(at.join("bin"))?;
    fs::copy(place.join("node"), at.join("bin/node"))?;
    // Conda's Node.js loads its shared libraries relative to the binary.
    let libraries = prefix(&place.join("node"))?.join("lib");
    if entry_names(&libraries, |name| name.starts_with("libnode.so")).next().is_some() {
        link_each(&libraries, &at.join("lib"), |name| name.contains(".so"))?;
    }
    for name in NODE_COMPANIONS {
        let Ok(mut to) = place.join(name).canonicalize() else { continue };
        // Copy the package instead of linking to the host's. An upgrade by npm modifies the package
        // in place, and replaces only `bin` symlinks that point into npm's own `node_modules`.
        if let Some(all) = to.ancestors().find(|it| it.ends_with("node_modules"))
            && let Ok(within) = to.strip_prefix(all)
            && let Some(package) = within.iter().next()
            && is_self_contained(&all.join(package))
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

/// Whether a package contains all of its dependencies. A distribution may install them elsewhere,
/// where a copy would not find them.
fn is_self_contained(package: &Path) -> bool {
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

/// Creates a virtual environment like `python -m venv`, but without the delay of running Python.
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
    fs::write(own.join("steading-uv.pth"), UV_HOOK)?;
    fs::write(own.join("steading-poetry.pth"), POETRY_HOOK)?;
    // Link the pkg-config files and `python-config`. Without them, CMake and pkg-config silently
    // use another Python on the host. Headers are not linked, because uv would write through the
    // links.
    let (base, python) = (prefix(program)?, format!("python3.{minor}"));
    link_each(&base.join("lib/pkgconfig"), &at.join("lib/pkgconfig"), |name| {
        name.starts_with("python")
    })?;
    let config = base.join(format!("bin/{python}-config"));
    for name in ["python3", &python].iter().filter(|_| config.exists()) {
        // Use a wrapper script, because `python-config` locates the installation from the path that
        // it is called by.
        let quoted = config.to_string_lossy().replace('\'', r"'\''");
        put_script(&bin.join(format!("{name}-config")), &format!("'{quoted}'"))?;
    }
    let Some(packages) = packages else { return Ok(()) };
    if minor.parse().is_ok_and(|minor: u32| minor < 12) {
        put_setuptools(packages, &own)?;
    }
    let packages = serde_json::Value::from(packages.to_string_lossy()).to_string();
    fs::write(own.join("steading.pth"), PIP_HOOK.replace("PACKAGES", &packages))?;
    for name in ["pip".to_owned(), "pip3".to_owned(), format!("pip3.{minor}")] {
        put_script(&bin.join(name), "\"$(dirname \"$0\")/python\" -m pip")?;
    }
    Ok(())
}

fn put_setuptools(packages: &Path, own: &Path) -> io::Result<()> {
    for name in
        entry_names(packages, |name| SETUPTOOLS.contains(&name.split('-').next().unwrap_or(name)))
    {
        let (from, to) = (packages.join(&name), own.join(&name));
        if from.is_dir() {
            copy_all(&from, &to)?
        } else {
            fs::copy(from, &to).map(drop)?
        }
        // A distribution may omit `RECORD`. pip can then replace the package only if it is in the
        // older egg-info format.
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

/// Recursively changes the owner of `path` to the job's user.
fn chown_recursively(workspace: &Workspace, path: &Path) -> io::Result<()> {
    workspace.chown_to_job_user(path)?;
    if !fs::symlink_metadata(path)?.is_dir() {
        return Ok(());
    }
    fs::read_dir(path)?.flatten().try_for_each(|entry| chown_recursively(workspace, &entry.path()))
}

fn node(folder: &Path) -> Option<Tool> {
    let version = capture_stdout(&folder.join("node"), &["--version"])?;
    let version = version.strip_prefix('v')?.trim().to_owned();
    Some(Tool { name: "node", version, content: Content::Node(folder.to_owned()) })
}

/// Finds the Pythons that pyenv has installed, with one directory per version.
fn pyenv(versions: &Path) -> Vec<Tool> {
    let is_version = |name: &str| name.split('.').all(|part| part.parse::<u32>().is_ok());
    let found = entry_names(versions, is_version).filter_map(|version| {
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

/// Finds versioned Python binaries such as `python3.11` in a directory.
fn pythons(folder: &Path) -> Vec<Tool> {
    // Skip pyenv's shims, each of which takes a second to start the real Python.
    if folder.ends_with("shims") {
        return Vec::new();
    }
    // Print the path of the real executable, to detect and skip shims. The Python behind a shim is
    // found when its own directory is searched.
    const ASK: &str = "import os, platform, sys; print(platform.python_version())
print(os.path.realpath(sys.executable))
try: import pip; print(os.path.dirname(os.path.dirname(pip.__file__)))
except ImportError: pass";
    let found = entry_names(folder, |_| true).filter_map(|name| {
        let minor = name.strip_prefix("python3.")?;
        minor.parse::<u32>().ok()?;
        let program = folder.join(&name);
        let capture_stdout = capture_stdout(&program, &["-c", ASK])?;
        let mut lines = capture_stdout.lines().map(str::trim);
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

/// Finds a Go installation from its `bin/go`, and reads the version from its `VERSION` file.
fn go(folder: &Path) -> Option<Tool> {
    let program = folder.join("go").canonicalize().ok()?;
    let root =
        program.parent().filter(|bin| bin.file_name() == Some(OsStr::new("bin")))?.parent()?;
    let text = fs::read_to_string(root.join("VERSION")).ok()?;
    let version = text.lines().next()?.strip_prefix("go")?.to_owned();
    Some(Tool { name: "go", version, content: Content::Directory(root.to_owned()) })
}

/// Runs a program and returns its stdout, if the program succeeds within the timeout.
fn capture_stdout(program: &Path, arguments: &[&str]) -> Option<String> {
    if !program.is_file() {
        return None;
    }
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn().ok()?;
    let mut out = child.stdout.take()?;
    let until = Instant::now() + VERSION_TIMEOUT;
    let status = loop {
        match child.try_wait() {
            Ok(Some(status)) => break status,
            Ok(None) if Instant::now() < until => std::thread::park_timeout(VERSION_POLL),
            _ => {
                // Kill a program that hangs, such as a pyenv that is waiting for a lock.
                let _ = child.kill();
                let _ = child.wait();
                return None;
            }
        }
    };
    // Read without blocking, because a leftover child process may hold the pipe open.
    fcntl(&out, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).ok()?;
    let mut bytes = vec![0; VERSION_BYTES_MAX];
    let length = out.read(&mut bytes).ok()?;
    let capture_stdout = String::from_utf8(bytes[..length].to_vec()).ok()?;
    (status.success() && !capture_stdout.trim().is_empty()).then_some(capture_stdout)
}

#[cfg(test)]
mod tests;
