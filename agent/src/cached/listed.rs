//! What a tree has, as lists.

use steading_cas::tree::{Entry, Folder};
use steading_model::Digest;

/// The content of each file.
pub(crate) fn files(tree: &Folder) -> Vec<Digest> {
    let mut all = Vec::new();
    tree.visit(&mut |_, entry| {
        if let Entry::File(file) = entry {
            all.push(file.digest);
        }
    });
    all
}

/// The path of each folder; the empty one is the tree's own.
pub(super) fn folders(tree: &Folder) -> Vec<String> {
    let mut all = vec![String::new()];
    tree.visit(&mut |path, entry| all.extend(entry.is_folder().then(|| path.to_owned())));
    all
}
