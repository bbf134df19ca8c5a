//! Converts artifacts between the zip archives that GitHub's clients use and the directory trees
//! that the farm stores.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::path::Path;

use steading_cas::Store;
use steading_cas::tree::{self, Directory, Entry, FileEntry, TreeSummary};
use steading_model::{Digest, DigestFunction};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

/// Read buffer size, in bytes.
const PIECE_BYTES: usize = 128 << 10;

/// Maximum number of files in an artifact. This and the limit on extracted bytes protect against
/// zip bombs.
const FILES_MAX: usize = 1_000_000;
const BYTES_MAX: u64 = 10 << 30;

/// Files of at least this many bytes need the ZIP64 format.
const ZIP64_BYTES_MIN: u64 = u32::MAX as u64;

/// Mode of every artifact file. Zipped artifacts do not preserve permissions.
const MODE: u32 = 0o644;

/// Extracts a zip archive into the store as a directory tree.
pub(crate) fn unpack(store: &Store, archive: File) -> anyhow::Result<TreeSummary> {
    let mut archive = ZipArchive::new(io::BufReader::new(archive))?;
    anyhow::ensure!(archive.len() <= FILES_MAX, "the archive contains more than {FILES_MAX} files");
    let (mut all, mut left) = (Directory::default(), BYTES_MAX);
    for at in 0..archive.len() {
        let mut file = archive.by_index(at)?;
        if file.is_dir() {
            continue;
        }
        let inside = file.enclosed_name();
        let inside = inside.ok_or_else(|| {
            let name = String::from_utf8_lossy(file.name_raw());
            anyhow::anyhow!("the path `{name}` points outside the archive")
        })?;
        let path = inside.to_string_lossy().into_owned();
        let digest = put(store, &mut (&mut file).take(left + 1))?;
        left = left
            .checked_sub(digest.size)
            .ok_or_else(|| anyhow::anyhow!("the extracted files exceed {BYTES_MAX} bytes"))?;
        all.insert(&path, Entry::File(FileEntry::with_mode(digest, MODE)))?;
    }
    Ok(tree::save(store, &all)?)
}

/// Stores a directory tree that contains only the file `name`.
pub(crate) fn single_file_tree(
    store: &Store,
    name: &str,
    content: Digest,
) -> anyhow::Result<TreeSummary> {
    let mut all = Directory::default();
    all.insert(name, Entry::File(FileEntry::with_mode(content, MODE)))?;
    Ok(tree::save(store, &all)?)
}

/// Zips the tree `root` and stores the archive. `scratch` is a directory on the same file system as
/// the store.
pub(crate) fn pack(store: &Store, root: &Digest, scratch: &Path) -> anyhow::Result<Digest> {
    let all = tree::load(store, root)?;
    let mut files = Vec::new();
    all.visit(&mut |path, entry| {
        if let Entry::File(file) = entry {
            files.push((path.to_owned(), file.digest));
        }
    });
    // Write to a seekable file, because streaming unzip tools need the file sizes in the local
    // headers.
    let mut archive = ZipWriter::new(tempfile::tempfile_in(scratch)?);
    for (path, digest) in files {
        let options = SimpleFileOptions::default()
            .compression_method(CompressionMethod::Stored)
            .unix_permissions(MODE)
            .large_file(digest.size >= ZIP64_BYTES_MIN);
        archive.start_file(path, options)?;
        let content = store.open_blob(DigestFunction::Blake3, &digest)?;
        let mut content = content.ok_or_else(|| {
            anyhow::anyhow!("blob {digest} is missing from the agent's blob store")
        })?;
        io::copy(&mut content, &mut archive)?;
    }
    let mut file = archive.finish()?;
    file.flush()?;
    io::Seek::rewind(&mut file)?;
    put(store, &mut file)
}

fn put(store: &Store, content: &mut dyn Read) -> anyhow::Result<Digest> {
    let mut writer = store.writer(DigestFunction::Blake3, None)?;
    io::copy(&mut io::BufReader::with_capacity(PIECE_BYTES, content), &mut writer)?;
    Ok(writer.commit()?)
}
