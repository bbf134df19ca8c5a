//! Makes this machine's programs, such as `stead` and node, run in any container image, even one
//! without a C library.
//!
//! Each program is copied with its dynamic loader and libraries, and the copy is patched to find
//! them. Starting an unpatched program through the loader would not work, because node would
//! mistake the loader for the node executable.

use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io::{self, Cursor};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use elb::{DynamicTag, Elf, ElfPatcher};
use nix::unistd::{SysconfVar, sysconf};
use steading_cas::remove_tree;

/// Where the directory with these binaries is mounted in containers.
pub(super) const MOUNT_POINT: &str = "/.steading";

/// Libraries that glibc may load at run time to resolve user and host names.
const NSS_LIBRARIES: [&str; 3] = ["libnss_files.so.2", "libnss_dns.so.2", "libresolv.so.2"];

/// Copies `program` into `dir` unless a current copy exists, and returns its path inside
/// containers. `name` must be unique within `dir`. This function blocks.
pub(super) fn carry(program: &Path, name: &str, dir: &Path) -> io::Result<String> {
    let about = fs::metadata(program)?;
    let key = format!("{name}-{:x}-{:x}", about.mtime(), about.size());
    let (folder, inside) = (dir.join(&key), format!("{MOUNT_POINT}/{key}"));
    if !folder.exists() {
        fs::create_dir_all(dir)?;
        // Make the directory readable by non-root container users, regardless of the agent's umask.
        fs::set_permissions(dir, Permissions::from_mode(0o755))?;
        // Delete copies of older versions and incomplete copies.
        for old in fs::read_dir(dir)? {
            let old = old?;
            if old.file_name().to_string_lossy().starts_with(&format!("{name}-")) {
                remove_tree(&old.path())?;
            }
        }
        let new = dir.join(format!("{name}-new"));
        fs::create_dir(&new)?;
        copy_and_patch(program, (&new, name), &inside)?;
        fs::set_permissions(&new, Permissions::from_mode(0o755))?;
        fs::rename(&new, &folder)?;
    }
    Ok(format!("{inside}/{name}"))
}

/// Copies the program and its libraries into `folder`, and patches the program to load them from
/// `inside`.
fn copy_and_patch(program: &Path, (folder, name): (&Path, &str), inside: &str) -> io::Result<()> {
    let to = folder.join(name);
    // Patch in memory, because patching makes many small reads and writes.
    let mut file = Cursor::new(fs::read(program)?);
    let elf = Elf::read(&mut file, page_bytes()).map_err(io::Error::other)?;
    let mut patcher = ElfPatcher::new(elf, file);
    if patcher.read_interpreter().map_err(io::Error::other)?.is_none() {
        // The binary is statically linked.
        return copy(program, &to);
    }
    let mut loader = None;
    for (name, path) in libraries(program)? {
        copy(&path, &folder.join(&name))?;
        if name.starts_with("libc.") {
            let beside = NSS_LIBRARIES.map(|name| (path.with_file_name(name), name));
            for (path, name) in beside.iter().filter(|(path, _)| path.exists()) {
                copy(path, &folder.join(name))?;
            }
        } else if name.starts_with("ld-") {
            loader = Some(format!("{inside}/{name}"));
        }
    }
    let loader =
        loader.ok_or_else(|| io::Error::other("cannot find the binary's dynamic loader"))?;
    let (loader, inside) = (CString::new(loader)?, CString::new(inside)?);
    let patched = patcher
        .set_interpreter(&loader)
        // Unlike `RUNPATH`, `RPATH` also applies to indirect dependencies and takes precedence over
        // `LD_LIBRARY_PATH`.
        .and_then(|()| patcher.remove_dynamic_tag(DynamicTag::Runpath))
        .and_then(|()| patcher.set_dynamic_tag(DynamicTag::Rpath, inside.as_c_str()))
        .and_then(|()| patcher.finish());
    fs::write(&to, patched.map_err(io::Error::other)?.into_inner())?;
    fs::set_permissions(&to, Permissions::from_mode(0o755))
}

/// Returns the memory page size.
fn page_bytes() -> u64 {
    let known = sysconf(SysconfVar::PAGE_SIZE).ok().flatten();
    known.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or(4 << 10)
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::copy(from, to)?;
    fs::set_permissions(to, Permissions::from_mode(0o755))
}

/// Returns the name and path of each library that `program` loads, including the dynamic loader.
/// The loader itself produces the list, as for `ldd`.
fn libraries(program: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let said = Command::new(program)
        .env_clear()
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .stdin(Stdio::null())
        .output()?;
    let said = String::from_utf8_lossy(&said.stdout).into_owned();
    // Each line is `NAME => PATH (ADDRESS)` or `PATH (ADDRESS)`.
    let loaded = said.lines().filter_map(|line| {
        let line = line.trim().rsplit_once(" (").map_or(line.trim(), |(line, _)| line);
        let (name, path) = line.split_once(" => ").unwrap_or((line, line));
        let name = name.rsplit('/').next().unwrap_or(name);
        path.starts_with('/').then(|| (name.to_owned(), path.into()))
    });
    Ok(loaded.collect())
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn a_program_is_copied_once_with_all_that_it_loads() {
        let dir = tempfile::tempdir().unwrap();
        let carry = || carry(Path::new("/bin/true"), "own", dir.path()).unwrap();
        let seen = carry();
        let copy = dir.path().join(Path::new(&seen).strip_prefix(MOUNT_POINT).unwrap());
        let made = fs::metadata(&copy).unwrap().ino();
        assert!(copy.with_file_name("libc.so.6").exists(), "{seen}");
        let mut file = File::open(&copy).unwrap();
        let elf = Elf::read(&mut file, page_bytes()).unwrap();
        let loader = elf.read_interpreter(&mut file).unwrap().unwrap();
        assert!(loader.to_str().unwrap().starts_with(MOUNT_POINT), "{loader:?}");
        assert_eq!(carry(), seen);
        assert_eq!(fs::metadata(&copy).unwrap().ino(), made);
    }
}
