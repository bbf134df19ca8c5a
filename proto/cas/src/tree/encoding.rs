//! Encodes directories as canonical REAPI `Directory` messages, and decodes and validates such
//! messages.

use std::collections::HashMap;

use bazel_remote_apis::google::protobuf::UInt32Value;
use prost::Message as _;
use steading_model::{Digest, DigestFunction};
use steading_proto::{reapi, reapi_digest};

use super::child_digests::{self, wire_digest};
use super::{
    DEPTH_MAX, Directory, ENTRIES_MAX, Entry, FileEntry, MODE_BITS, NAME_BYTES_MAX,
    TARGET_BYTES_MAX, TreeError,
};
use crate::fs::name_encoding::to_os_name;
use crate::store::Store;
use crate::transport::repeated_fields;

/// A `Directory` message larger than this is checked before it is decoded, because many empty
/// entries would take far more memory than their encoding.
const SMALL_BYTES_MAX: usize = 64 << 10;

/// Toward the limit on a tree's entries, a `Directory` message counts as at least one entry per
/// this many bytes. This bounds messages that have few but huge entries. A file entry with the
/// longest allowed name is smaller than this.
const ENTRY_BYTES_MAX: usize = 512;

/// Encodes one directory as a canonical message, with names in byte order and subdirectories
/// referenced by digest.
pub(super) fn encode_directory(
    directory: &Directory,
    subdirectory_digest: &mut dyn FnMut(&Directory) -> Result<Digest, TreeError>,
) -> Result<Vec<u8>, TreeError> {
    let mut message =
        reapi::Directory { node_properties: properties(directory.mode), ..<_>::default() };
    // A `BTreeMap` of strings already iterates in byte order.
    for (name, entry) in &directory.entries {
        match entry {
            Entry::File(file) => message.files.push(reapi::FileNode {
                name: name.clone(),
                digest: Some(reapi_digest(&file.digest)),
                is_executable: file.executable,
                node_properties: properties(file.mode),
            }),
            Entry::Symlink { target } => message.symlinks.push(reapi::SymlinkNode {
                name: name.clone(),
                target: target.clone(),
                node_properties: None,
            }),
            Entry::Directory(below) => message.directories.push(reapi::DirectoryNode {
                name: name.clone(),
                digest: Some(reapi_digest(&subdirectory_digest(below)?)),
            }),
        }
    }
    Ok(message.encode_to_vec())
}

fn properties(mode: Option<u32>) -> Option<reapi::NodeProperties> {
    let unix_mode = Some(UInt32Value { value: mode? });
    Some(reapi::NodeProperties { unix_mode, ..<_>::default() })
}

/// Decodes and validates one `Directory` message.
///
/// # Errors
///
/// [`TreeError::Malformed`] if the bytes are not a `Directory`, or if a name is empty, `.`, `..`,
/// too long, duplicated or out of order, or contains `/` or NUL.
pub fn decode_directory(digest: &Digest, bytes: &[u8]) -> Result<reapi::Directory, TreeError> {
    let malformed = |why: String| TreeError::Malformed { digest: *digest, why };
    if bytes.len() > SMALL_BYTES_MAX {
        child_digests::in_directory(bytes, &mut |_, _| ()).map_err(malformed)?;
        let bytes_max = child_digests::MESSAGE_BYTES_MAX as usize;
        repeated_fields::charged_bytes(bytes, repeated_fields::DIRECTORY, bytes_max)
            .map_err(malformed)?;
    }
    let message = reapi::Directory::decode(bytes).map_err(|error| malformed(error.to_string()))?;
    check_directory(&message).map_err(malformed)?;
    Ok(message)
}

/// Validates a decoded `Directory` message.
pub(crate) fn check_directory(message: &reapi::Directory) -> Result<(), String> {
    let files: Vec<&str> = message.files.iter().map(|node| node.name.as_str()).collect();
    let folders: Vec<&str> = message.directories.iter().map(|node| node.name.as_str()).collect();
    let links: Vec<&str> = message.symlinks.iter().map(|node| node.name.as_str()).collect();
    for names in [&files, &folders, &links] {
        for name in names {
            check_name(name)?;
        }
        if let Some(pair) = names.windows(2).find(|pair| pair[0] >= pair[1]) {
            return Err(format!(
                "entries are not in strictly ascending order: `{}` follows `{}`",
                pair[1], pair[0]
            ));
        }
    }
    let mut all: Vec<&str> = files.into_iter().chain(folders).chain(links).collect();
    all.sort_unstable();
    if let Some(pair) = all.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("duplicate entry `{}`", pair[0]));
    }
    for node in &message.files {
        wire_digest(node.digest.as_ref()).map_err(|why| format!("file `{}`: {why}", node.name))?;
    }
    for node in &message.directories {
        wire_digest(node.digest.as_ref())
            .map_err(|why| format!("directory `{}`: {why}", node.name))?;
    }
    for node in &message.symlinks {
        let target = &node.target;
        if target.is_empty() || target.len() > TARGET_BYTES_MAX || target.contains('\0') {
            return Err(format!("symlink `{}` has an invalid target", node.name));
        }
    }
    Ok(())
}

pub(super) fn check_name(name: &str) -> Result<(), String> {
    match name {
        "" => Err("a file name is empty".to_owned()),
        "." | ".." => Err(format!("`{name}` is not a valid file name")),
        _ if name.contains(['/', '\0']) => {
            Err(format!("file name {name:?} contains a `/` or a NUL byte"))
        }
        _ if to_os_name(name).len() > NAME_BYTES_MAX => Err(format!(
            "a file name is too long: {} bytes, the limit is {NAME_BYTES_MAX}",
            name.len()
        )),
        _ => Ok(()),
    }
}

pub(super) fn unix_mode(properties: Option<&reapi::NodeProperties>) -> Option<u32> {
    Some(properties?.unix_mode.as_ref()?.value & MODE_BITS)
}

/// Converts a validated file node to a canonical entry.
pub(super) fn file_entry(node: &reapi::FileNode) -> Result<FileEntry, String> {
    let digest = wire_digest(node.digest.as_ref())?;
    Ok(match unix_mode(node.node_properties.as_ref()) {
        Some(mode) => {
            let mode = if node.is_executable { mode | 0o100 } else { mode };
            FileEntry::with_mode(digest, mode)
        }
        None => FileEntry { digest, executable: node.is_executable, mode: None },
    })
}

/// Builds the REAPI `Tree` message for `root`, which an `OutputDirectory` references. Each child
/// appears once, in breadth-first order.
///
/// # Errors
///
/// [`TreeError::Missing`] or [`TreeError::Malformed`] if a `Directory` message is missing or
/// invalid.
pub fn tree_message(store: &Store, root: &Digest) -> Result<reapi::Tree, TreeError> {
    let mut reader = Reader::new(store, DigestFunction::Blake3);
    let root_message = reader.read(root)?;
    let mut tree = reapi::Tree { root: Some(root_message.clone()), children: Vec::new() };
    let mut seen = std::collections::HashSet::new();
    let mut level = vec![root_message];
    for _ in 0..=DEPTH_MAX {
        let mut below = Vec::new();
        for node in level.iter().flat_map(|message| &message.directories) {
            let digest = wire_digest(node.digest.as_ref())
                .map_err(|why| TreeError::Malformed { digest: *root, why })?;
            if seen.insert(digest) {
                below.push(reader.read(&digest)?);
            }
        }
        if below.is_empty() {
            return Ok(tree);
        }
        tree.children.extend(below.iter().cloned());
        level = below;
    }
    Err(TreeError::TooDeep { path: root.to_string() })
}

/// Reads the directories of one tree and enforces the limit on its number of entries. Each message
/// is read from the store at most twice.
#[derive(Debug)]
pub(crate) struct Reader<'a> {
    store: &'a Store,
    function: DigestFunction,
    /// The directories read so far. A message is cached only on its second read, because most are
    /// read once.
    known: HashMap<Digest, Option<reapi::Directory>>,
    entries: usize,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(store: &'a Store, function: DigestFunction) -> Self {
        Self { store, function, known: HashMap::new(), entries: 0 }
    }

    /// Returns the digests of all directories that were read.
    pub(super) fn into_digests(self) -> Vec<Digest> {
        self.known.into_keys().collect()
    }

    /// Reads one directory. Its entries count toward the tree's limit on every read.
    pub(crate) fn read(&mut self, digest: &Digest) -> Result<reapi::Directory, TreeError> {
        let message = match self.known.get(digest) {
            Some(Some(message)) => message.clone(),
            once => {
                let malformed = |why| TreeError::Malformed { digest: *digest, why };
                child_digests::check_size(digest).map_err(malformed)?;
                let bytes =
                    self.store.get(self.function, digest)?.ok_or(TreeError::Missing(*digest))?;
                let message = decode_directory(digest, &bytes)?;
                let copy = once.map(|_| message.clone());
                self.known.insert(*digest, copy);
                message
            }
        };
        self.entries += entries(&message).max(digest.size as usize / ENTRY_BYTES_MAX);
        if self.entries > ENTRIES_MAX {
            return Err(TreeError::TooLarge);
        }
        Ok(message)
    }
}

/// Counts a directory's nodes and their named properties, which other tools may set.
fn entries(directory: &reapi::Directory) -> usize {
    let named =
        |it: &Option<reapi::NodeProperties>| it.as_ref().map_or(0, |it| it.properties.len());
    let files: usize = directory.files.iter().map(|it| 1 + named(&it.node_properties)).sum();
    let links: usize = directory.symlinks.iter().map(|it| 1 + named(&it.node_properties)).sum();
    files + links + directory.directories.len() + named(&directory.node_properties)
}

/// Lists every blob of a tree: its files and its `Directory` messages, including the root.
pub fn blobs_below(
    store: &Store,
    function: DigestFunction,
    root: &Digest,
) -> Result<Vec<Digest>, TreeError> {
    let mut reader = Reader::new(store, function);
    let mut blobs = std::collections::HashSet::from([*root]);
    // Track visited directories separately, because a file may have the same content as a
    // `Directory` message, as in a build tool's own cache.
    let mut entered = blobs.clone();
    let mut level = vec![*root];
    for _ in 0..=DEPTH_MAX {
        let mut below = Vec::new();
        for digest in &level {
            let message = reader.read(digest)?;
            let malformed = |why| TreeError::Malformed { digest: *digest, why };
            for node in &message.files {
                blobs.insert(wire_digest(node.digest.as_ref()).map_err(malformed)?);
            }
            for node in &message.directories {
                let digest = wire_digest(node.digest.as_ref()).map_err(malformed)?;
                // Read each distinct directory only once.
                if entered.insert(digest) {
                    blobs.insert(digest);
                    below.push(digest);
                }
            }
        }
        if below.is_empty() {
            return Ok(blobs.into_iter().collect());
        }
        level = below;
    }
    Err(TreeError::TooDeep { path: root.to_string() })
}
