//! Makes the archive of a cache by the `tar` that its original calls, too.

use std::env;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::places::Places;
use super::{TAR, venv};

/// As fast as a disk, and what `zstd` does unless told.
const LEVEL: i32 = 3;

/// Writes an archive of these files and folders, with paths from the workspace. Returns its length.
pub(super) fn pack(chosen: &[PathBuf], places: &Places, to: &mut dyn Write) -> Result<u64, String> {
    let failed = |error: io::Error| format!("the archive cannot be made: {error}");
    let mut tar = Command::new(env::var_os(TAR).unwrap_or_else(|| "tar".into()))
        .args(["--posix", "-cf", "-", "-P"])
        .args(places.transforms())
        .arg("-C")
        .arg(&places.workspace)
        .args(["--null", "--files-from", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| format!("`tar` cannot be started, which makes the archive: {error}"))?;
    let mut names = Vec::new();
    for path in chosen {
        names.extend_from_slice(places.name(path).as_os_str().as_bytes());
        names.push(0);
    }
    let (list, archive) = (tar.stdin.take(), tar.stdout.take());
    let written = std::thread::scope(|scope| {
        // It reads on while it writes.
        scope.spawn(move || list.map(|mut list| list.write_all(&names)));
        let mut counted = Counted { to, bytes: 0 };
        counted.write_all(&venv::frame(places)?)?;
        let mut encoder = zstd::Encoder::new(counted, LEVEL)?;
        if let Some(mut archive) = archive {
            io::copy(&mut archive, &mut encoder)?;
        }
        let mut counted = encoder.finish()?;
        counted.flush()?;
        Ok(counted.bytes)
    });
    let ended = tar.wait().map_err(failed)?;
    let bytes = written.map_err(failed)?;
    if !ended.success() {
        return Err(format!("`tar` could not read all of it, as it says above: {ended}"));
    }
    Ok(bytes)
}

struct Counted<'a> {
    to: &'a mut dyn Write,
    bytes: u64,
}

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.to.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}
