//! Builds the Git index for a snapshot, and packs the user's uncommitted changes.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::os::unix::ffi::OsStrExt as _;

use steading_model::Digest;

use super::{FUNCTION, HistoryCapture};
use crate::fs::name_encoding::{to_os_name, to_tree_name};
use crate::source::git_dir_writer;
use crate::source::git_index::{self, Filtered, Row};
use crate::source::git_listing::IndexEntry;
use crate::source::pack_cache::Pack;
use crate::source::{SourceError, is_below};
use crate::tree::{Directory, Entry};

/// The text that shows that a `.gitattributes` file configures a filter.
const FILTER_ATTRIBUTE: &[u8] = b"filter=";

/// The first line of a Git LFS pointer file, and the maximum size of such a file.
const LFS_POINTER_PREFIX: &[u8] = b"version https://git-lfs.github.com/spec/v1\n";
const POINTER_BYTES_MAX: u64 = 1024;

/// A larger file with a non-LFS filter is assumed to have been changed by the filter, without
/// comparing its content.
const COMPARED_BYTES_MAX: u64 = 16 << 20;

/// The Git index for a snapshot.
pub(super) struct Index {
    pub(super) bytes: Vec<u8>,
    /// A pack of the uncommitted objects.
    pub(super) changes: Option<Pack>,
    /// The most restrictive kind of filter that changed any file.
    pub(super) filtered: Filtered,
}

impl HistoryCapture<'_> {
    /// Builds the index of the snapshot's `files`.
    pub(super) fn index(&self, files: &Directory) -> Result<Index, SourceError> {
        let tracked: HashMap<Cow<'_, str>, IndexEntry<'_>> = IndexEntry::all(&self.state.index)
            .map(|tracked| (to_tree_name(tracked.path), tracked))
            .collect();
        let (mut rows, mut new) = (Vec::new(), Vec::new());
        let mut links = Vec::new();
        files.visit(&mut |path, entry| {
            let mode = match entry {
                Entry::File(file) if file.executable => git_index::EXECUTABLE,
                Entry::File(_) => git_index::FILE,
                Entry::Symlink { .. } => git_index::SYMLINK,
                Entry::Directory(_) => return,
            };
            let is_below = |folder: &String| is_below(path, folder.trim_end_matches('/'));
            if self.state.nested.iter().any(is_below) {
                return;
            }
            let same = tracked.get(path).filter(|_| !self.state.changed.contains(path));
            let object = same.map(|tracked| tracked.object.to_owned());
            if object.is_none() {
                match entry {
                    Entry::Symlink { target } => links.push((rows.len(), target.clone())),
                    _ => new.push((rows.len(), path.to_owned())),
                }
            }
            let object = object.unwrap_or_default();
            let (path, filtered) = (path.to_owned(), Filtered::No);
            rows.push(Row { path, mode, object, skipped: false, filtered });
        });
        let changes = self.hash_changes(&mut rows, &new, &links)?;
        self.find_filtered(files, &mut rows)?;
        // Add the entries that have no file in the snapshot: submodules, and files omitted by a
        // sparse checkout.
        for (path, tracked) in tracked {
            let submodule =
                tracked.mode == "160000" && matches!(files.get(&path), Some(Entry::Directory(_)));
            let skipped = tracked.skipped && files.get(&path).is_none();
            if (submodule || skipped)
                && let Ok(mode) = u32::from_str_radix(tracked.mode, 8)
            {
                // Use the submodule's checked-out commit, even if that commit has not been staged.
                let own = self.state.submodules.get(&*path).and_then(|it| it.head.as_deref());
                let object = own.unwrap_or(tracked.object).to_owned();
                let path = path.into_owned();
                rows.push(Row { path, mode, object, skipped, filtered: Filtered::No });
            }
        }
        let filtered = rows.iter().map(|row| row.filtered).max().unwrap_or_default();
        let index = git_index::encode(rows);
        let index = index.ok_or_else(|| {
            self.git.failed("ls-files", "its output has invalid object IDs".to_owned())
        })?;
        Ok(Index { bytes: index, changes, filtered })
    }

    /// Marks the files that one of the user's Git filters, such as Git LFS, has changed. A job's
    /// Git may lack the filter and would see these files as modified.
    fn find_filtered(&self, files: &Directory, rows: &mut [Row]) -> Result<(), SourceError> {
        let mut digests = Vec::new();
        files.visit(&mut |path, entry| match entry {
            Entry::File(file) if path.rsplit('/').next() == Some(".gitattributes") => {
                digests.push(file.digest);
            }
            _ => (),
        });
        let filters = |digest: &Digest| {
            let text = self.store.get(FUNCTION, digest).ok().flatten();
            text.is_some_and(|text| {
                text.windows(FILTER_ATTRIBUTE.len()).any(|part| part == FILTER_ATTRIBUTE)
            })
        };
        if !digests.iter().any(filters) {
            return Ok(());
        }
        let mut paths: Vec<u8> = Vec::new();
        rows.iter()
            .for_each(|row| paths.extend([to_os_name(&row.path).as_bytes(), b"\0"].concat()));
        let output =
            self.git.run_with("check-attr", &["--stdin", "-z", "filter"], self.bytes(&paths)?)?;
        // Each record has three fields: the path, `filter`, and the attribute's value.
        let values = output.split(|byte| *byte == 0).skip(2).step_by(3);
        for (row, value) in rows.iter_mut().zip(values) {
            let Some(Entry::File(file)) = files.get(&row.path) else { continue };
            let bytes = |most| {
                let bytes =
                    (file.digest.size <= most).then(|| self.store.get(FUNCTION, &file.digest));
                bytes?.ok()?
            };
            let is_object = |it: &[u8]| git_index::blob_object_id(it, &row.object) == row.object;
            row.filtered = match value {
                b"unspecified" | b"unset" | b"set" => Filtered::No,
                b"lfs"
                    if bytes(POINTER_BYTES_MAX)
                        .is_some_and(|it| it.starts_with(LFS_POINTER_PREFIX)) =>
                {
                    Filtered::No
                }
                b"lfs" => Filtered::Lfs,
                _ if bytes(COMPARED_BYTES_MAX).is_some_and(|it| is_object(&it)) => Filtered::No,
                _ => Filtered::Other,
            };
        }
        Ok(())
    }

    /// Computes the object IDs of changed files and symbolic links, applying the repository's
    /// filters to the files. Returns a pack of the new objects.
    fn hash_changes(
        &self,
        rows: &mut [Row],
        new: &[(usize, String)],
        links: &[(usize, String)],
    ) -> Result<Option<Pack>, SourceError> {
        if new.is_empty() && links.is_empty() {
            return Ok(None);
        }
        let objects = self.scratch.join("new");
        let scratch = |source| SourceError::Scratch { source };
        std::fs::create_dir(&objects).map_err(scratch)?;
        let git = self.git.with_objects(&objects);
        let mut hash = |what: &[(usize, String)], paths: Vec<String>, more: &[&str]| {
            let input = self.input(paths.iter().map(String::as_str))?;
            let hashed =
                git.run_with("hash-object", &[&["-w", "--stdin-paths"], more].concat(), input)?;
            for ((at, _), object) in what.iter().zip(String::from_utf8_lossy(&hashed).lines()) {
                object.clone_into(&mut rows[*at].object);
            }
            Ok::<_, SourceError>(())
        };
        if !new.is_empty() {
            hash(new, new.iter().map(|(_, path)| quoted(path)).collect(), &[])?;
        }
        if !links.is_empty() {
            // A symbolic link's object content is its target, so write each target to a temporary
            // file.
            let mut paths = Vec::with_capacity(links.len());
            for (at, target) in links {
                let path = self.scratch.join(format!("link-{at}"));
                std::fs::write(&path, to_os_name(target).as_bytes()).map_err(scratch)?;
                paths.push(quoted(&path.to_string_lossy()));
            }
            hash(links, paths, &["--no-filters"])?;
        }
        let changed = new.iter().chain(links).map(|(at, _)| rows[*at].object.as_str());
        let changed: BTreeSet<&str> = changed.collect();
        let input: String = changed.into_iter().map(|object| format!("{object}\n")).collect();
        self.pack(&[], &input, Some(&objects))
    }
}

/// Quotes a path for Git's line-based input, if necessary.
fn quoted(path: &str) -> String {
    if path.contains(['\n', '"', '\\']) { git_dir_writer::quoted(path) } else { path.to_owned() }
}
