//! Maps a cache key to an object path. The mapping preserves prefixes, so a directory listing finds
//! all keys that start with a restore key.

/// Maximum length of a path component, in bytes. File systems limit names to 255 bytes.
const PART_BYTES_MAX: usize = 200;

/// Maximum length of a key's path, in bytes, excluding the trailing hash. Buckets limit object
/// names to 1,024 bytes.
const PATH_BYTES_MAX: usize = 600;

/// Suffix of an entry's object.
pub(super) const ENTRY_SUFFIX: &str = ".e";

/// Suffix of the marker object that records an entry's last read.
pub(super) const READ_SUFFIX: &str = ".r";

/// Encodes `key` as a path. If one key is a prefix of another, the same holds for their paths.
/// Beyond [`PATH_BYTES_MAX`], the key is hashed and only an exact match works.
pub(super) fn encode(key: &str) -> String {
    let (mut path, mut part) = (String::new(), 0);
    for byte in key.bytes() {
        if path.len() >= PATH_BYTES_MAX {
            // No other path has `+` followed by hex digits. Only half of the hash is used, to keep
            // the component short.
            return format!("{path}+{}", &blake3::hash(key.as_bytes()).to_hex()[..32]);
        }
        match byte {
            b'/' => path.push_str("=/"),
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => path.push(char::from(byte)),
            other => path.push_str(&format!("={other:02X}")),
        }
        if byte == b'/' {
            part = path.len();
        } else if path.len() - part >= PART_BYTES_MAX {
            path.push_str("+/");
            part = path.len();
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn keys_cannot_escape_their_directory() {
        for (key, want) in [
            ("Linux-npm-1", "Linux-npm-1"),
            ("../../x", "=2E=2E=/=2E=2E=/x"),
            ("//", "=/=/"),
            ("a b.c=d+e~é\0", "a=20b=2Ec=3Dd=2Be=7E=C3=A9=00"),
        ] {
            assert_eq!(encode(key), want);
        }
        for letter in ["é", "a", "/", "漢", "."] {
            let (key, shorter) = (letter.repeat(512), letter.repeat(50));
            let long = encode(&key);
            assert!(long.split('/').all(|part| part.len() < 250), "{long}");
            assert!(long.len() < 650 && long.starts_with(&encode(&shorter)), "{long}");
            assert_ne!(long, encode(&format!("{key}x")));
        }
    }

    proptest! {
        #[test]
        fn encoding_preserves_prefixes(
            keys in proptest::collection::vec("[ab/.+=]{0,4}(x{0,230})[ab/]{0,2}", 2..6),
        ) {
            let paths: BTreeMap<String, &String> =
                keys.iter().map(|key| (encode(key) + ENTRY_SUFFIX, key)).collect();
            for prefix in &keys {
                for (path_of, key) in &paths {
                    prop_assert_eq!(path_of.starts_with(&encode(prefix)), key.starts_with(prefix.as_str()));
                }
            }
        }
    }
}
