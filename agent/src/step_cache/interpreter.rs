//! Finds the interpreter that the kernel loads for a program. The kernel opens the interpreter
//! internally, so its path appears in no observed system call.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

/// The kernel reads this many bytes of a program to determine its format.
const HEADER_BYTES: usize = 256;

/// The type of the program header that names the dynamic loader, and that header's size.
const PT_INTERP: u64 = 3;
const PROGRAM_HEADER_BYTES: usize = 56;

/// The magic bytes of a little-endian 64-bit ELF file. A step that runs any other kind of ELF file
/// is not cached.
const ELF_MAGIC: &[u8] = b"\x7fELF\x02\x01";

/// Returns the program in a script's `#!` line, or the dynamic loader of an ELF file.
pub(super) fn interpreter(file: &File) -> Option<PathBuf> {
    let header = read(file, 0, HEADER_BYTES)?;
    let text = match header.strip_prefix(b"#!") {
        Some(line) => line.to_vec(),
        None if header.starts_with(ELF_MAGIC) => loader(file, &header)?,
        None => return None,
    };
    let line = text.split(|byte| matches!(byte, b'\n' | 0)).next()?;
    let word = line.split(|byte| matches!(byte, b' ' | b'\t')).find(|word| !word.is_empty())?;
    Some(OsStr::from_bytes(word).into())
}

fn loader(file: &File, header: &[u8]) -> Option<Vec<u8>> {
    let (offset, count) = (number(header, 32, 8)?, number(header, 56, 2)?);
    let table = read(file, offset, count as usize * PROGRAM_HEADER_BYTES)?;
    let entry =
        table.chunks(PROGRAM_HEADER_BYTES).find(|it| number(it, 0, 4) == Some(PT_INTERP))?;
    read(file, number(entry, 8, 8)?, nix::libc::PATH_MAX as usize)
}

/// Decodes the little-endian number of `length` bytes at `offset`.
pub(super) fn number(bytes: &[u8], offset: usize, length: usize) -> Option<u64> {
    let digits = bytes.get(offset..offset + length)?;
    Some(digits.iter().rfold(0, |number, digit| number << 8 | u64::from(*digit)))
}

fn read(file: &File, offset: u64, length: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; length];
    let length = file.read_at(&mut bytes, offset).ok()?;
    bytes.truncate(length);
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn script_names_its_interpreter() {
        for (text, expected) in [
            ("#!/bin/sh\necho", Some("/bin/sh")),
            ("#! /usr/bin/env python3\n", Some("/usr/bin/env")),
            ("#!\n/bin/sh", None),
            ("echo", None),
        ] {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(text.as_bytes()).unwrap();
            assert_eq!(interpreter(&file), expected.map(PathBuf::from), "{text}");
        }
    }

    #[test]
    fn dynamic_binary_names_its_loader() {
        let loader = interpreter(&File::open("/proc/self/exe").unwrap()).unwrap();
        assert!(loader.is_file() && loader.to_string_lossy().contains("ld-"), "{loader:?}");
    }
}
