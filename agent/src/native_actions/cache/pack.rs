//! Creates cache archives. Like `actions/cache`, it runs the external `tar` command.

use std::env;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::path_mapping::PathMapping;
use super::python_venv;
use crate::native_actions::TAR;

/// zstd's default compression level, which is about as fast as a disk.
const LEVEL: i32 = 3;

/// Writes a compressed archive of the given files and directories. Entry names are relative to the
/// workspace.
pub(crate) fn pack(
    chosen: &[PathBuf],
    places: &PathMapping,
    to: &mut dyn Write,
) -> Result<(), String> {
    let failed = |error: io::Error| format!("cannot create the cache archive: {error}");
    let mut tar = Command::new(env::var_os(TAR).unwrap_or_else(|| "tar".into()))
        .args(["--posix", "-cf", "-", "-P"])
        .args(places.transforms())
        .arg("-C")
        .arg(&places.workspace)
        .args(["--null", "--files-from", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| format!("cannot run `tar` to create the cache archive: {error}"))?;
    let mut names = Vec::new();
    for path in chosen {
        names.extend_from_slice(places.tar_name(path).as_os_str().as_bytes());
        names.push(0);
    }
    let (list, archive) = (tar.stdin.take(), tar.stdout.take());
    let written = std::thread::scope(|scope| {
        // Write the file list from another thread, because `tar` produces output while it is still
        // reading the list.
        scope.spawn(move || list.map(|mut list| list.write_all(&names)));
        to.write_all(&python_venv::frame(places)?)?;
        let mut encoder = zstd::Encoder::new(to, LEVEL)?;
        if let Some(mut archive) = archive {
            io::copy(&mut archive, &mut encoder)?;
        }
        encoder.finish()?.flush()
    });
    let ended = tar.wait().map_err(failed)?;
    written.map_err(failed)?;
    if !ended.success() {
        return Err(format!(
            "`tar` failed to create the cache archive ({ended}); see its output above"
        ));
    }
    Ok(())
}
