//! Artifacts as clients of GitHub's have them, archives, and as the farm keeps them, trees.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::path::Path;

use steading_cas::Store;
use steading_cas::tree::{self, Entry, FileEntry, Folder, TreeSummary};
use steading_model::{Digest, DigestFunction};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipArchive, ZipWriter};

/// Read at once, bytes.
const PIECE_BYTES: usize = 128 << 10;

/// Most files of an artifact, and their bytes: an archive may say of little that it is much.
const FILES_MAX: usize = 1_000_000;
const BYTES_MAX: u64 = 10 << 30;

/// From here on an archive needs the larger of its formats, bytes.
const LARGE_BYTES: u64 = u32::MAX as u64;

/// Archives tell no rights that anybody keeps.
const MODE: u32 = 0o644;

/// Puts the files of an archive into the store.
pub(crate) fn unpack(store: &Store, archive: File) -> anyhow::Result<TreeSummary> {
    let mut archive = ZipArchive::new(io::BufReader::new(archive))?;
    anyhow::ensure!(archive.len() <= FILES_MAX, "the archive contains more than {FILES_MAX} files");
    let (mut all, mut left) = (Folder::default(), BYTES_MAX);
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

/// Puts one file, as it is, into a tree of its own.
pub(crate) fn one_file(store: &Store, name: &str, content: Digest) -> anyhow::Result<TreeSummary> {
    let mut all = Folder::default();
    all.insert(name, Entry::File(FileEntry::with_mode(content, MODE)))?;
    Ok(tree::save(store, &all)?)
}

/// An archive of all files. `scratch`: a folder on the disk of the store.
pub(crate) fn pack(store: &Store, root: &Digest, scratch: &Path) -> anyhow::Result<Digest> {
    let all = tree::load(store, root)?;
    let mut files = Vec::new();
    all.visit(&mut |path, entry| {
        if let Entry::File(file) = entry {
            files.push((path.to_owned(), file.digest));
        }
    });
    // Not a stream: who unpacks one wants to know how long its files are.
    let mut archive = ZipWriter::new(tempfile::tempfile_in(scratch)?);
    for (path, digest) in files {
        let options = SimpleFileOptions::default()
            .compression_method(CompressionMethod::Stored)
            .unix_permissions(MODE)
            .large_file(digest.size >= LARGE_BYTES);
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
