//! Files: what failed with one, those that are locked, and those that are replaced in one piece: a
//! reader sees all of the new bytes, or what was there before.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// What could not be done, and to which file or folder.
#[derive(Debug, thiserror::Error)]
#[error("cannot {doing} `{path}`")]
pub struct FileError {
    pub doing: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

/// For `map_err`: what was being done, and to what.
pub fn io_error(
    doing: &'static str,
    path: impl Into<PathBuf>,
) -> impl FnOnce(io::Error) -> FileError {
    move |source| FileError { doing, path: path.into(), source }
}

/// None where the file or folder is not there.
///
/// # Errors
///
/// What else the file system says.
pub fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Reads UTF-8 text that a user wrote. Drops the byte order mark that Windows tools put first.
///
/// # Errors
///
/// Reading fails, or the text is not UTF-8.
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

/// Reads up to `buffer.len()` bytes at `offset`; fewer only at the end.
///
/// # Errors
///
/// What the file system says.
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

/// For what a power cut may take, and several may write at once. Only its owner may read it.
///
/// # Errors
///
/// What the file system says.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = tempfile::NamedTempFile::new_in(folder_of(path))?;
    file.write_all(bytes)?;
    file.persist(path)?;
    Ok(())
}

/// Whether a file can be made in the folder, if that is there. A disk that gave up may still be mounted as writable.
///
/// # Errors
///
/// What the file system says.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    if_there(tempfile::tempfile_in(dir)).map(drop)
}

/// Whether `path` leads to nothing any more, or to another file or folder than the one that is open. While that is open
/// no other gets its number. False where nobody can tell.
pub fn is_replaced(open: &File, path: &Path) -> bool {
    match (open.metadata(), path.metadata()) {
        (Ok(ours), Ok(there)) => (ours.dev(), ours.ino()) != (there.dev(), there.ino()),
        (_, there) => there.is_err_and(|error| error.kind() == io::ErrorKind::NotFound),
    }
}

/// For what has one writer, and must be on the disk when this returns. `mode`: as for `open`.
///
/// # Errors
///
/// What the file system says.
pub fn replace_durably(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut new = path.as_os_str().to_owned();
    new.push(".tmp");
    // What a power cut left may have another mode.
    if_there(fs::remove_file(&new))?;
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&new, path)?;
    File::open(folder_of(path))?.sync_all()
}

/// Opens the file, made with `mode` where it is not there, and locks it until it is closed, as it is
/// when the process ends. None: another one holds it.
///
/// # Errors
///
/// What the file system says.
pub fn try_lock(path: &Path, mode: u32) -> io::Result<Option<File>> {
    let file = File::options().create(true).truncate(false).write(true).mode(mode).open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn what_a_power_cut_left_does_not_open_a_secret_to_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(dir.path().join("key.tmp"), "half").unwrap();
        replace_durably(&path, b"whole", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
