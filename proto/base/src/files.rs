//! File helpers: errors that carry a path, file locks, and atomic replacement.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// An I/O error, with the failed operation and the path that it applied to.
#[derive(Debug, thiserror::Error)]
#[error("cannot {doing} `{path}`")]
pub struct FileError {
    pub doing: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

/// Returns a closure for `map_err` that adds the operation and path to an I/O error.
pub fn io_error(
    doing: &'static str,
    path: impl Into<PathBuf>,
) -> impl FnOnce(io::Error) -> FileError {
    move |source| FileError { doing, path: path.into(), source }
}

/// Converts a `NotFound` error into `Ok(None)`.
///
/// # Errors
///
/// Passes all other errors through.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Reads UTF-8 text that a user wrote, dropping the byte order mark that Windows tools add.
///
/// # Errors
///
/// Fails if reading fails or the text is not UTF-8.
pub fn read_text(from: impl io::Read) -> io::Result<String> {
    let text = io::read_to_string(from)?;
    Ok(text.strip_prefix('\u{feff}').map(str::to_owned).unwrap_or(text))
}

/// Reads a file with [`read_text`].
///
/// # Errors
///
/// The file cannot be read, or is not UTF-8.
pub fn read_text_file(path: impl AsRef<Path>) -> io::Result<String> {
    read_text(File::open(path)?)
}

/// Fills `buffer` from `offset` and returns the number of bytes read, which is smaller only at the
/// end of the file.
///
/// # Errors
///
/// Returns any I/O error.
pub fn read_at(file: &impl FileExt, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(count) => filled += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => (),
            Err(error) => return Err(error),
        }
    }
    Ok(filled)
}

/// Atomically replaces a file without syncing it, so a power failure may lose the write. Concurrent
/// writers are safe. Only the owner can read the new file.
///
/// # Errors
///
/// Returns any I/O error.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(parent_directory(path))?;
    file.write_all(bytes)?;
    file.persist(path)?;
    Ok(())
}

/// Checks that a file can be created in `dir`, if `dir` exists. A failed disk may still be mounted
/// as writable.
///
/// # Errors
///
/// Returns any I/O error.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    if_exists(tempfile::tempfile_in(dir)).map(drop)
}

/// Whether `path` has been deleted or now refers to a different inode than `open`. The comparison
/// is reliable because an open inode's number cannot be reused. Returns false if the metadata is
/// unavailable.
pub fn is_replaced(open: &File, path: &Path) -> bool {
    match (open.metadata(), path.metadata()) {
        (Ok(ours), Ok(there)) => (ours.dev(), ours.ino()) != (there.dev(), there.ino()),
        (_, there) => there.is_err_and(|error| error.kind() == io::ErrorKind::NotFound),
    }
}

/// Atomically replaces a file and syncs it to disk before returning. The file must have only one
/// writer. `mode` sets the Unix permission bits.
///
/// # Errors
///
/// Returns any I/O error.
pub fn replace_durably(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(".tmp");
    // Remove any temporary file left by a crash, because it may have different permissions.
    if_exists(fs::remove_file(&new))?;
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    File::open(parent_directory(path))?.sync_all()
}

/// Takes an exclusive lock on a file, creating it with `mode` if needed. The lock is released when
/// the file is closed or the process exits. Returns `None` if the lock is already held.
///
/// # Errors
///
/// Returns any I/O error.
pub fn try_lock(path: &Path, mode: u32) -> io::Result<Option<File>> {
    let file = File::options().create(true).truncate(false).write(true).mode(mode).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn parent_directory(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_leftover_temporary_file_does_not_widen_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(dir.path().join("key.tmp"), "half").unwrap();
        replace_durably(&path, b"whole", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
