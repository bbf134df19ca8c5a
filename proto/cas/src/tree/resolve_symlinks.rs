//! Replaces the symbolic links in an in-memory tree with copies of their targets, as GitHub's
//! runner does in an action's repository.
//!
//! If the links form a cycle or exceed a limit, no link is replaced. Replacing only some links
//! would break both the actions that expect copies and the actions that expect links.

use super::{DEPTH_MAX, Directory, Entry, FileEntry};

/// Maximum number of symbolic links followed in one path, which is Linux's limit.
const LINKS_MAX: usize = 40;

/// Maximum total number of path components and entries reached through links. Directories that link
/// to each other can multiply the number of entries.
const NAMES_MAX: usize = 200_000;

/// Maximum total size of the copied files.
const BYTES_MAX: u64 = 1 << 30;

/// Returns a copy of the tree in which each link to an entry of the tree is replaced by that entry.
/// Returns `None` if there is no such link, if the links form a cycle, or if a limit is exceeded.
pub fn without_links(root: &Directory) -> Option<Directory> {
    let mut copying = LinkResolver::default();
    copying.directory(&[root], false).filter(|_| copying.has_followed)
}

/// Resolves `path` to a file, following the tree's symbolic links.
pub fn file_at<'a>(root: &'a Directory, path: &'a str) -> Option<&'a FileEntry> {
    match LinkResolver::default().find(&[root], path)? {
        Found::File(file) => Some(file),
        Found::Directory(_) => None,
    }
}

/// Whether an entry exists at `path`. A dangling symbolic link counts as an entry.
pub fn entry_exists(root: &Directory, path: &str) -> bool {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    let Some(Found::Directory(ancestors)) = LinkResolver::default().find(&[root], directory) else {
        return false;
    };
    ancestors.last().is_some_and(|directory| directory.entries.contains_key(name))
}

/// A resolved path. A directory is given with all of its ancestors, starting at the root.
enum Found<'a> {
    File(&'a FileEntry),
    Directory(Vec<&'a Directory>),
}

#[derive(Default)]
struct LinkResolver {
    /// The depth of the directory being copied. The depth limit also terminates link cycles.
    depth: usize,
    names: usize,
    bytes: u64,
    has_followed: bool,
}

impl LinkResolver {
    fn directory(&mut self, ancestors: &[&Directory], is_behind_link: bool) -> Option<Directory> {
        let directory = ancestors.last().filter(|_| self.depth < DEPTH_MAX)?;
        self.depth += 1;
        let mut copy = Directory { mode: directory.mode, ..Directory::default() };
        for (name, entry) in &directory.entries {
            let (found, is_link) =
                (self.find(ancestors, name), matches!(entry, Entry::Symlink { .. }));
            self.has_followed |= is_link && found.is_some();
            self.names += usize::from(is_behind_link);
            if let Some(Found::File(file)) = found.as_ref().filter(|_| is_behind_link || is_link) {
                self.bytes = self.bytes.saturating_add(file.digest.size);
            }
            let entry = match found {
                _ if self.names > NAMES_MAX || self.bytes > BYTES_MAX => return None,
                Some(Found::File(file)) => Entry::File(*file),
                Some(Found::Directory(ancestors)) => {
                    Entry::Directory(self.directory(&ancestors, is_behind_link || is_link)?)
                }
                None => entry.clone(),
            };
            copy.entries.insert(name.clone(), entry);
        }
        self.depth -= 1;
        Some(copy)
    }

    /// Resolves `path` relative to the last directory in `ancestors`, following symbolic links as
    /// the kernel does.
    fn find<'a>(&mut self, ancestors: &[&'a Directory], path: &'a str) -> Option<Found<'a>> {
        let (mut ancestors, mut left, mut links) =
            (ancestors.to_vec(), Vec::from_iter(path.rsplit('/')), 0);
        while let Some(name) = left.pop() {
            match name {
                "" | "." => (),
                ".." if ancestors.len() > 1 => ancestors.truncate(ancestors.len() - 1),
                // `..` at the root ends up here and fails, because no entry has that name.
                name => match ancestors.last()?.entries.get(name)? {
                    Entry::File(file) => return left.is_empty().then_some(Found::File(file)),
                    Entry::Directory(directory) => ancestors.push(directory),
                    Entry::Symlink { target } if links < LINKS_MAX && !target.starts_with('/') => {
                        links += 1;
                        left.extend(target.rsplit('/').inspect(|_| self.names += 1));
                    }
                    Entry::Symlink { .. } => return None,
                },
            }
        }
        Some(Found::Directory(ancestors))
    }
}

#[cfg(test)]
mod tests {
    use steading_model::{Digest, DigestFunction};

    use super::*;
    use crate::hash::digest_of;

    #[test]
    fn links_become_copies_unless_they_lead_nowhere_or_out() {
        let links = "a/b/f l>a/b m>l/../b/./f n>no o>../a p>/a q>q r>a/b/f/";
        let copies = "a/b/f l/f m n>no o>../a p>/a q>q r>a/b/f/";
        assert_eq!(without_links(&tree(links)), Some(tree(copies)));
    }

    #[test]
    fn cyclic_excessive_or_dangling_links_leave_the_tree_unchanged() {
        let doubling = (0..20).map(|it| format!("{it}/a>../{0} {it}/b>../{0} ", it + 1));
        let doubling = String::from_iter(doubling) + "20/f";
        for stays in ["a/f n>no", "f l>f a/up>..", "a/l>../b b/l>../a", &doubling] {
            assert_eq!(without_links(&tree(stays)), None, "{stays}");
        }
    }

    #[test]
    fn a_large_file_is_not_copied_for_each_of_many_links() {
        let large = FileEntry::with_mode(Digest { hash: [0; 32], size: BYTES_MAX / 2 }, 0o644);
        for (links, is_copied) in [("a>d/f b>d", true), ("a>d/f b>d c>a", false)] {
            let mut tree = tree(links);
            tree.insert("d/f", Entry::File(large)).unwrap();
            assert_eq!(without_links(&tree).is_some(), is_copied, "{links}");
        }
    }

    #[test]
    fn paths_resolve_through_links_in_a_cyclic_tree() {
        let circle = tree("f l>f a/up>.. o>../f");
        assert!(file_at(&circle, "a/up/l").is_some());
        assert_eq!(["a/up", "o", "../f"].map(|path| file_at(&circle, path)), [None; 3]);
        assert_eq!(
            ["o", "a/up/o", "a/o"].map(|path| entry_exists(&circle, path)),
            [true, true, false]
        );
    }

    /// Builds a tree from space-separated entries: `PATH` for a file, or `PATH>TARGET` for a
    /// symbolic link.
    fn tree(entries: &str) -> Directory {
        let file = FileEntry::with_mode(digest_of(DigestFunction::Blake3, b""), 0o644);
        let mut tree = Directory::default();
        for entry in entries.split(' ') {
            let (path, entry) = match entry.split_once('>') {
                Some((path, target)) => (path, Entry::Symlink { target: target.to_owned() }),
                None => (entry, Entry::File(file)),
            };
            tree.insert(path, entry).unwrap();
        }
        tree
    }
}
