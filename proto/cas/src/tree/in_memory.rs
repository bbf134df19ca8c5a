//! Loads trees into memory and saves them to the store.

use std::collections::HashMap;

use steading_model::{Digest, DigestFunction};
use steading_proto::reapi;

use super::child_digests::wire_digest;
use super::encoding::{Reader, encode_directory, file_entry, unix_mode};
use super::{DEPTH_MAX, Directory, Entry, TreeError, TreeSummary};
use crate::hash::digest_of;
use crate::store::Store;

/// Loads a whole tree into memory.
///
/// # Errors
///
/// [`TreeError::Missing`] if a `Directory` message is not in the store. [`TreeError::Malformed`],
/// [`TreeError::TooDeep`] or [`TreeError::TooLarge`] for an invalid or hostile tree.
pub fn load(store: &Store, root: &Digest) -> Result<Directory, TreeError> {
    load_with_messages(store, root).map(|(directory, _)| directory)
}

/// Like [`load`], but also returns the digests of the `Directory` messages.
pub(crate) fn load_with_messages(
    store: &Store,
    root: &Digest,
) -> Result<(Directory, Vec<Digest>), TreeError> {
    let mut reader = Reader::new(store, DigestFunction::Blake3);
    Ok((load_folder(&mut reader, root, 0)?, reader.into_digests()))
}

fn load_folder(
    reader: &mut Reader<'_>,
    digest: &Digest,
    depth: usize,
) -> Result<Directory, TreeError> {
    if depth > DEPTH_MAX {
        return Err(TreeError::TooDeep { path: digest.to_string() });
    }
    let message: reapi::Directory = reader.read(digest)?;
    let malformed = |why| TreeError::Malformed { digest: *digest, why };
    let mode = unix_mode(message.node_properties.as_ref()).filter(|&mode| mode != 0o755);
    let mut directory = Directory { mode, ..Directory::default() };
    for node in message.files {
        let entry = Entry::File(file_entry(&node).map_err(malformed)?);
        directory.entries.insert(node.name, entry);
    }
    for node in message.symlinks {
        directory.entries.insert(node.name, Entry::Symlink { target: node.target });
    }
    for node in message.directories {
        let below = wire_digest(node.digest.as_ref()).map_err(malformed)?;
        let below = load_folder(reader, &below, depth + 1)?;
        directory.entries.insert(node.name, Entry::Directory(below));
    }
    Ok(directory)
}

/// Stores all `Directory` messages of a tree. The files' blobs are not checked.
///
/// # Errors
///
/// [`TreeError::Store`] on a disk error.
pub fn save(store: &Store, directory: &Directory) -> Result<TreeSummary, TreeError> {
    let (summary, messages) = encoded(directory)?;
    store.put_hashed(DigestFunction::Blake3, &Vec::from_iter(messages))?;
    Ok(summary)
}

/// Encodes a tree's `Directory` messages without storing them.
pub(super) fn encoded(
    directory: &Directory,
) -> Result<(TreeSummary, HashMap<Digest, Vec<u8>>), TreeError> {
    let mut messages = HashMap::new();
    let mut summary = TreeSummary { root: Digest { hash: [0; 32], size: 0 }, files: 0, bytes: 0 };
    summary.root = encode(directory, &mut messages, &mut summary, 0)?;
    Ok((summary, messages))
}

fn encode(
    directory: &Directory,
    messages: &mut HashMap<Digest, Vec<u8>>,
    summary: &mut TreeSummary,
    depth: usize,
) -> Result<Digest, TreeError> {
    if depth > DEPTH_MAX {
        return Err(TreeError::TooDeep { path: String::new() });
    }
    directory.entries.values().for_each(|entry| summary.count(entry));
    let message =
        encode_directory(directory, &mut |below| encode(below, messages, summary, depth + 1))?;
    let digest = digest_of(DigestFunction::Blake3, &message);
    messages.insert(digest, message);
    Ok(digest)
}

/// Loads a tree and visits all entries in name order, each directory before its content.
///
/// # Errors
///
/// Same as [`load`].
pub fn walk(
    store: &Store,
    root: &Digest,
    visitor: &mut dyn FnMut(&str, &Entry),
) -> Result<(), TreeError> {
    load(store, root)?.visit(visitor);
    Ok(())
}
