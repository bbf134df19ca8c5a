//! What a tree has, as lists.

use steading_cas::tree::{Directory, Entry};
use steading_model::Digest;

/// The content of each file.
pub(crate) fn files(tree: &Directory) -> Vec<Digest> {
    let mut all = Vec::new();
    tree.visit(&mut |_, entry| {
        if let Entry::File(file) = entry {
            all.push(file.digest);
        }
    });
    all
}

/// The path of each folder; the empty one is the tree's own.
pub(super) fn folders(tree: &Directory) -> Vec<String> {
    let mut all = vec![String::new()];
    tree.visit(&mut |path, entry| all.extend(entry.is_directory().then(|| path.to_owned())));
    all
}
