//! Reads and copies sparse files efficiently. Disk images are often sparse, and their apparent size
//! may exceed the size of the disk.

use std::fs::File;
use std::io::{self, Read, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;

use nix::errno::Errno;
use nix::unistd::{Whence, lseek};

/// A shared buffer of zeros.
const ZEROS: &[u8] = &[0; 64 << 10];

/// Seeks past the hole at the file's current position and returns the hole's length. Returns zero
/// if the position is at data or at the end of the file.
pub(crate) fn skip_hole(file: &mut File) -> io::Result<u64> {
    let at = file.stream_position()?;
    let data = match lseek(&*file, at as i64, Whence::SeekData) {
        Ok(data) => data as u64,
        // The rest of the file is a hole, or the file was truncated.
        Err(Errno::ENXIO) => {
            let end = file.metadata()?.len().max(at);
            file.seek(SeekFrom::Start(end))?
        }
        // The file system does not support `SEEK_DATA`.
        Err(Errno::EINVAL) => at,
        Err(error) => return Err(error.into()),
    };
    Ok(data - at)
}

/// A reader that collapses each hole of a sparse file into a single zero byte. Use it to search for
/// a pattern that contains no zero bytes.
#[derive(Debug)]
pub struct HoleSkippingReader {
    file: File,
    at: u64,
    /// Offset at which the next hole begins.
    data_end: u64,
}

impl HoleSkippingReader {
    /// Wraps `file`, which must be positioned at offset zero.
    pub fn new(file: File) -> Self {
        Self { file, at: 0, data_end: 0 }
    }
}

impl Read for HoleSkippingReader {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let Some(first) = bytes.first_mut() else { return Ok(0) };
        if self.at >= self.data_end {
            let hole = skip_hole(&mut self.file)?;
            self.at += hole;
            if hole > 0 {
                *first = 0;
                return Ok(1);
            }
            let end = lseek(&self.file, self.at as i64, Whence::SeekHole);
            self.data_end = end.map_or(u64::MAX, |end| end as u64);
            self.file.seek(SeekFrom::Start(self.at))?;
        }
        let part = (bytes.len() as u64).min(self.data_end.saturating_sub(self.at).max(1));
        let length = self.file.read(&mut bytes[..part as usize])?;
        self.at += length as u64;
        Ok(length)
    }
}

/// Copies a file to a new file in chunks, preserving holes.
pub(crate) struct SparseCopy<'a> {
    from: &'a mut File,
    to: &'a mut File,
    at: u64,
    /// Offset at which the next hole begins. It is cached, because each `SEEK_HOLE` may scan the
    /// rest of the file.
    data_end: u64,
}

impl<'a> SparseCopy<'a> {
    /// Both files must be positioned at offset zero.
    pub(crate) fn new(from: &'a mut File, to: &'a mut File) -> Self {
        Self { from, to, at: 0, data_end: 0 }
    }

    /// Copies up to `bytes_max` bytes of data, or one whole hole. Returns the number of bytes,
    /// which is zero at the end of the file, and whether they were a hole.
    pub(crate) fn copy_chunk(&mut self, bytes_max: u64) -> io::Result<(u64, bool)> {
        if self.at >= self.data_end {
            let hole = skip_hole(self.from)?;
            if hole > 0 {
                self.at += hole;
                self.to.seek(SeekFrom::Start(self.at))?;
                self.to.set_len(self.at)?;
                return Ok((hole, true));
            }
            let end = lseek(&*self.from, self.at as i64, Whence::SeekHole);
            self.data_end = end.map_or(u64::MAX, |end| end as u64);
            self.from.seek(SeekFrom::Start(self.at))?;
        }
        // `io::copy` copies inside the kernel, and shares blocks if the file system supports
        // reflinks.
        let part = bytes_max.min(self.data_end - self.at);
        let copied = io::copy(&mut Read::by_ref(self.from).take(part), self.to)?;
        self.at += copied;
        Ok((copied, false))
    }
}

/// Copies a file to a new file, preserving holes.
pub fn copy(from: &mut File, to: &mut File) -> io::Result<()> {
    let about = from.metadata()?;
    if about.blocks() * 512 >= about.len() {
        return io::copy(from, to).map(drop);
    }
    let mut copying = SparseCopy::new(from, to);
    while copying.copy_chunk(u64::MAX)?.0 > 0 {}
    Ok(())
}

/// Yields `count` zero bytes in chunks.
pub(crate) fn zeros(mut count: u64) -> impl Iterator<Item = &'static [u8]> {
    std::iter::from_fn(move || {
        let piece = &ZEROS[..count.min(ZEROS.len() as u64) as usize];
        count -= piece.len() as u64;
        (!piece.is_empty()).then_some(piece)
    })
}

pub(crate) fn is_zeros(bytes: &[u8]) -> bool {
    bytes.chunks(ZEROS.len()).all(|piece| piece == &ZEROS[..piece.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hole_is_read_as_one_zero() {
        let mut file = tempfile::tempfile().unwrap();
        io::Write::write_all(&mut file, b"first").unwrap();
        file.seek(SeekFrom::Start(64 << 20)).unwrap();
        io::Write::write_all(&mut file, b"last").unwrap();
        file.set_len(128 << 20).unwrap();
        file.rewind().unwrap();
        let mut read = Vec::new();
        HoleSkippingReader::new(file).read_to_end(&mut read).unwrap();
        // Holes are block-aligned, and a file system without sparse file support returns every
        // byte.
        assert!(read.len() < 256 << 10 || read.len() == 128 << 20, "{}", read.len());
        let text: Vec<u8> = read.into_iter().filter(|byte| *byte != 0).collect();
        assert_eq!(text, b"firstlast");
    }
}
