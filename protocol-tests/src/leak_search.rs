//! Searches a data directory for a leaked value, such as a secret.
//!
//! The search covers file names, file contents, zstd-compressed data, Raft log entries and the rows
//! of the sled checkpoint.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aho_corasick::AhoCorasick;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde_json::Value;
use steading_cas::hash::digest_of;
use steading_model::DigestFunction;
use steading_raft::simulation::step_replica::{ImageStore as _, SledStore};
use steading_raft::storage::file_system::RealFs;
use steading_raft::storage::write_ahead_log::{FRAME_BYTES, LogId, Record, Wal, WalOptions};

/// The magic number that starts a zstd frame.
const ZSTD: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// Lines of a value with at most this many bytes are not searched for, because they would match by
/// chance.
const IGNORED_LINE_BYTES_MAX: usize = 5;

/// Lists the places under `data` that contain any line of `value`, as plain text or in a common
/// encoding. All processes that use the directory must have exited.
pub fn find_leaks(data: &Path, value: &str) -> Vec<String> {
    let encodings = encodings(value);
    let search = AhoCorasick::new(encodings.iter().map(|(_, bytes)| bytes)).expect("they are few");
    let mut all = Vec::new();
    for (place, bytes) in searchable_content(data) {
        let met = BTreeSet::from_iter(search.find_overlapping_iter(&bytes).map(|it| it.pattern()));
        all.extend(met.into_iter().map(|it| format!("{} in {place}", encodings[it].0)));
    }
    all
}

fn encodings(value: &str) -> Vec<(&'static str, Vec<u8>)> {
    let mut all = Vec::new();
    for line in value.lines().filter(|line| line.len() > IGNORED_LINE_BYTES_MAX) {
        let json = Value::from(line).to_string();
        let coded = |unit: &dyn Fn(u8) -> String| line.bytes().map(unit).collect::<String>();
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
        let url = coded(&|byte| match is_plain(byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        });
        all.extend([
            ("plain", line.as_bytes().to_vec()),
            ("JSON", json.trim_matches('"').as_bytes().to_vec()),
            ("URL", url.into_bytes()),
            ("hex", coded(&|byte| format!("{byte:02x}")).into_bytes()),
            ("HEX", coded(&|byte| format!("{byte:02X}")).into_bytes()),
        ]);
        // Cover all three base64 alignments within a longer text, omitting the characters that
        // depend on neighbouring bytes.
        for (before, skip) in [(0, 0), (1, 2), (2, 3)] {
            let text = [&vec![0; before], line.as_bytes()].concat();
            let digits = STANDARD_NO_PAD.encode(&text);
            let digits = &digits[skip..text.len() * 8 / 6];
            all.push(("base64", digits.as_bytes().to_vec()));
            all.push(("base64url", digits.replace('+', "-").replace('/', "_").into_bytes()));
        }
    }
    // If several encodings give the same bytes, keep only the first.
    let mut seen = BTreeSet::new();
    all.retain(|(_, spelling)| seen.insert(spelling.clone()));
    all
}

/// Returns all searchable content under `data`, each part with a description of its location.
fn searchable_content(data: &Path) -> Vec<(String, Vec<u8>)> {
    let mut all = Vec::new();
    let mut folders = vec![data.to_owned()];
    while let Some(folder) = folders.pop() {
        let mut names = String::new();
        for entry in std::fs::read_dir(&folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            let _ = writeln!(names, "{}", path.display());
            let about = path.symlink_metadata().expect("an entry that stays");
            if about.is_dir() {
                folders.push(path);
            } else if about.is_symlink() {
                let _ = writeln!(names, "{}", path.read_link().expect("a link").display());
            } else if about.is_file() {
                let bytes = std::fs::read(&path).expect("a file");
                all.push((
                    format!("what {} compresses", path.display()),
                    decompress_frames(&bytes),
                ));
                all.push((path.display().to_string(), bytes));
            }
        }
        all.push((format!("names in {}", folder.display()), names.into_bytes()));
        if folder.join("node.json").exists() {
            all.push((format!("the log in {}", folder.display()), log(&folder)));
            all.push((format!("the image in {}", folder.display()), rows(&folder.join("image"))));
        }
    }
    all
}

/// Decompresses and concatenates all zstd frames in `bytes`, because a value may span two frames.
fn decompress_frames(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for begins in AhoCorasick::new([ZSTD]).expect("it is short").find_iter(bytes) {
        let decoder = zstd::stream::read::Decoder::new(&bytes[begins.start()..]);
        let mut decoder = decoder.expect("a decoder").single_frame();
        // Ignore errors, because the magic number may also occur by chance.
        let _ = std::io::copy(&mut decoder, &mut out);
    }
    out
}

/// Returns the concatenated entries of a replica's Raft log.
fn log(replica: &Path) -> Vec<u8> {
    let copy = copy_of(&replica.join("wal"));
    let identity = std::fs::read(replica.join("node.json")).expect("the replica's identity");
    let identity: Value = serde_json::from_slice(&identity).expect("JSON");
    let storage = identity["storage_id"].as_str().expect("a text");
    let id = digest_of(DigestFunction::Blake3, storage.as_bytes()).hash_hex();
    let id = u128::from_str_radix(&id[..32], 16).expect("digits").to_be_bytes();
    let options = WalOptions {
        dir: copy.path().to_owned(),
        id: LogId(id),
        segment_bytes: 1 << 20,
        frame_bytes: FRAME_BYTES,
        background: false,
    };
    let (_, recovered) = Wal::open(Arc::new(RealFs), options).expect("a log that can be read");
    let entries = recovered.entries.iter().map(|record| match record {
        Record::Entry { context, data, .. } => [&context[..], &data[..]].concat(),
        _ => Vec::new(),
    });
    entries.flatten().collect()
}

/// Returns the concatenated keys and values of a sled checkpoint.
fn rows(image: &Path) -> Vec<u8> {
    let mut all = Vec::new();
    if image.exists() {
        let copy = copy_of(image);
        let store = SledStore::open(copy.path().to_owned()).expect("an image that can be read");
        store.scan(&mut |key, value| all.extend([key, value].concat())).expect("rows");
    }
    all
}

/// Copies a directory to a temporary location, because opening a log or a sled database modifies
/// its files.
fn copy_of(folder: &Path) -> tempfile::TempDir {
    let copy = tempfile::tempdir().expect("make a folder");
    let mut folders = vec![PathBuf::new()];
    while let Some(inside) = folders.pop() {
        std::fs::create_dir_all(copy.path().join(&inside)).expect("make a folder");
        for entry in std::fs::read_dir(folder.join(&inside)).expect("a folder") {
            let entry = entry.expect("an entry");
            let inside = inside.join(entry.file_name());
            if entry.path().is_dir() {
                folders.push(inside);
            } else {
                std::fs::copy(entry.path(), copy.path().join(inside)).expect("copy a file");
            }
        }
    }
    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUE: &str = "Qm7x/Zt9+\"k2w\"";

    #[test]
    fn value_is_found_in_every_encoding_and_location() {
        let folder = tempfile::tempdir().expect("make a folder");
        let put = |name: &str, bytes: &[u8]| {
            std::fs::write(folder.path().join(name), bytes).expect("write a file");
        };
        put("plain", b"Qm7x/Zt9, but not all of it");
        assert_eq!(find_leaks(folder.path(), VALUE), Vec::<String>::new());

        put("plain", format!("...{VALUE}...").as_bytes());
        put("json", Value::from(VALUE).to_string().as_bytes());
        for before in ["", "u", "u:", "u:p"] {
            let text = STANDARD_NO_PAD.encode(format!("{before}{VALUE}..."));
            put(&format!("base64 {before}"), text.as_bytes());
        }
        let packed = |text: &str| zstd::encode_all(text.as_bytes(), 3).expect("compress");
        put(
            "frames",
            &[&b"length"[..], &packed("...Qm7x/Z"), b"hash", &packed("t9+\"k2w\"...")].concat(),
        );
        let mut store = SledStore::open(folder.path().join("image")).expect("an image");
        store.write(vec![(b"key".to_vec(), Some(VALUE.into()))]).expect("write a row");
        drop(store);
        let all = find_leaks(folder.path(), VALUE).join("\n");
        for name in ["plain", "json", "base64 ", "base64 u", "base64 u:", "base64 u:p", "what "] {
            assert!(all.contains(name), "{name} is not among\n{all}");
        }
        let rows = rows(&folder.path().join("image"));
        assert!(String::from_utf8_lossy(&rows).contains(VALUE), "the image's rows");
    }
}
