//! Names segment files, and preallocates the next segment before it is needed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use steading_base::io_error;

use super::{WalError, WalOptions};
use crate::storage::file_system::{Vfs, VfsFile};

/// Size of each write that zero-fills a segment. Linux may cache a write as one large folio, which
/// every later entry then dirties as a whole. Larger writes would therefore slow down syncs and
/// inflate the bytes counted as written.
const ZERO_WRITE_BYTES: usize = 64 << 10;

/// A preallocated segment's file and size.
pub(super) type PreparedSegment = (Box<dyn VfsFile>, u64);

/// The preallocation state of the segment after the active one.
#[derive(Debug, Default)]
pub(super) enum NextSegment {
    #[default]
    None,
    Ready(Box<dyn VfsFile>, u64),
    Making(JoinHandle<Result<PreparedSegment, WalError>>),
}

impl NextSegment {
    pub(super) const fn is_none(&self) -> bool {
        matches!(self, Self::None)
    }

    /// Starts preallocating segment `number`.
    ///
    /// # Errors
    ///
    /// [`WalError::Io`], only if `options.background` is false.
    pub(super) fn begin(
        vfs: &Arc<dyn Vfs>,
        options: &WalOptions,
        number: u64,
    ) -> Result<Self, WalError> {
        let size = options.bytes_of(number);
        if options.background {
            let (vfs, dir) = (Arc::clone(vfs), options.dir.clone());
            let make = move || Ok((prepare(&*vfs, &dir, number, size)?, size));
            // If no thread can be started, the segment is created when it is needed.
            let thread = std::thread::Builder::new().name("log-segment".into()).spawn(make);
            return Ok(thread.map_or(Self::None, Self::Making));
        }
        Ok(Self::Ready(prepare(&**vfs, &options.dir, number, size)?, size))
    }

    /// Waits for the preallocation. Returns `None` if it failed or never started, and the caller
    /// must then create the segment.
    pub(super) fn finish(self) -> Option<PreparedSegment> {
        match self {
            Self::None => None,
            Self::Ready(file, size) => Some((file, size)),
            Self::Making(thread) => match thread.join().ok()? {
                Ok(made) => Some(made),
                Err(error) => {
                    tracing::warn!(error = %error, "cannot preallocate the next Raft log segment");
                    None
                }
            },
        }
    }
}

/// Returns the path of segment `number`.
pub(super) fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016}.seg"))
}

/// Parses the number from a segment's file name.
pub(super) fn number_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".seg")?;
    if digits.len() != 16 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits.parse().ok()
}

/// Durably creates a zero-filled segment. The zeros are written instead of only allocated, so that
/// later `fdatasync` calls have no metadata to sync.
///
/// # Errors
///
/// [`WalError::Io`].
pub(super) fn prepare(
    vfs: &dyn Vfs,
    dir: &Path,
    number: u64,
    size: u64,
) -> Result<Box<dyn VfsFile>, WalError> {
    let path = path_of(dir, number);
    let mut file = vfs.create(&path).map_err(io_error("make", &path))?;
    if let Err(error) = zero(&mut *file, 0, size) {
        // Delete the partial file, which would otherwise occupy all remaining disk space.
        let _ = vfs.remove(&path);
        return Err(io_error("write", &path)(error).into());
    }
    file.sync_all().map_err(io_error("sync", &path))?;
    vfs.sync_dir(dir).map_err(io_error("sync", dir))?;
    Ok(file)
}

/// Writes zeros to the byte range `from..to`.
pub(super) fn zero(file: &mut dyn VfsFile, from: u64, to: u64) -> std::io::Result<()> {
    let zeros = vec![0; ZERO_WRITE_BYTES.min(to.saturating_sub(from) as usize)];
    let mut at = from;
    while at < to {
        let len = (to - at).min(zeros.len() as u64);
        file.write_at(at, &zeros[..len as usize])?;
        at += len;
    }
    Ok(())
}
