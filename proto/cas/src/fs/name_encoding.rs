//! Converts file names between raw bytes on disk and the UTF-8 strings in REAPI `Directory`
//! messages.
//!
//! Each byte that is not valid UTF-8 is escaped as one of the last 128 Unicode code points, one for
//! each byte from 0x80 to 0xff. The conversion is therefore lossless.

use std::borrow::Cow;
use std::ffi::{CString, OsStr, OsString};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

/// An escaped byte is represented by this code point plus the byte's value.
const ESCAPE_BASE: u32 = 0x10_ff00;

/// The first UTF-8 byte of every escape character. Few other characters start with this byte.
const ESCAPE_LEAD_BYTE: u8 = 0xf4;

/// Converts a file name or path from its on-disk bytes to the string used in a `Directory` message.
pub fn to_tree_name(name: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(name) {
        Ok(text) if !text.chars().any(|c| byte_of(c).is_some()) => Cow::Borrowed(text),
        _ => {
            let mut text = String::with_capacity(name.len() * 2);
            for chunk in name.utf8_chunks() {
                for c in chunk.valid().chars() {
                    match byte_of(c) {
                        None => text.push(c),
                        Some(_) => {
                            c.encode_utf8(&mut [0; 4]).bytes().for_each(|b| push(&mut text, b))
                        }
                    }
                }
                chunk.invalid().iter().for_each(|byte| push(&mut text, *byte));
            }
            Cow::Owned(text)
        }
    }
}

/// Converts a name or path from a `Directory` message back to its on-disk bytes.
pub fn to_os_name(text: &str) -> Cow<'_, OsStr> {
    if !text.as_bytes().contains(&ESCAPE_LEAD_BYTE) {
        return Cow::Borrowed(OsStr::new(text));
    }
    let mut name = Vec::with_capacity(text.len());
    for c in text.chars() {
        match byte_of(c) {
            Some(byte) => name.push(byte),
            None => name.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    Cow::Owned(OsString::from_vec(name))
}

/// Converts a validated name, which contains no NUL byte, to a C string.
pub(crate) fn to_c_name(text: &str) -> CString {
    CString::new(to_os_name(text).as_bytes()).expect("names of a checked folder hold no NUL")
}

fn push(text: &mut String, byte: u8) {
    text.extend(char::from_u32(ESCAPE_BASE + u32::from(byte)));
}

fn byte_of(c: char) -> Option<u8> {
    u8::try_from(u32::from(c).checked_sub(ESCAPE_BASE)?).ok().filter(|byte| *byte >= 0x80)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn latin1_names_round_trip() {
        assert_eq!(to_tree_name("café".as_bytes()), "café");
        assert_eq!(to_tree_name(b"caf\xe9"), "caf\u{10ffe9}");
        assert_eq!(to_os_name("caf\u{10ffe9}").as_bytes(), b"caf\xe9");
        // An escape character in the original name is itself escaped, byte by byte.
        assert_ne!(to_tree_name("caf\u{10ffe9}".as_bytes()), "caf\u{10ffe9}");
    }

    proptest! {
        #[test]
        fn arbitrary_names_round_trip(name in prop::collection::vec(any::<u8>(), 0..20)) {
            let text = to_tree_name(&name).into_owned();
            let back = to_os_name(&text).into_owned();
            prop_assert_eq!(back.as_bytes(), &name[..]);
        }
    }
}
