//! The stored description of a step's changes to the file system.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::write_order::WriteOrder;

/// Files of up to this many bytes are packed into shared blobs. Storing a separate blob for each
/// small file would take about as long as the package installation that wrote the files.
pub(super) const PACKED_BYTES_MAX: u64 = 256 << 10;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// Parents come before their children.
    pub(super) changes: Vec<Change>,
    /// The digests of the blobs that hold the files' contents.
    pub(super) blobs: Vec<String>,
    /// Files that the step rewrote without changing their size, at least one second after an
    /// earlier step wrote them. A hit preserves the one-second gap, because tools that compare
    /// sizes and whole-second timestamps would otherwise miss the change.
    pub(super) rewritten: Vec<String>,
    /// Paths that the step created and removed again. A hit requires them to be absent.
    pub(super) temporary: Vec<String>,
    /// The order in which earlier steps had written the step's inputs. A hit requires an
    /// equivalent order.
    pub(super) write_orders: Vec<WriteOrder>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) path: String,
    pub(super) entry: Entry,
    /// The file type and the permission bits.
    pub(super) mode: u32,
    /// The new owner, if the step has set one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<Owner>,
    pub(super) time: Time,
}

/// A UID and a GID. `None` stands for the ID of the job's user, which differs between slots.
pub(super) type Owner = (Option<u32>, Option<u32>);

/// What a path holds after the step.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Entry {
    Nothing,
    /// The same entry as before, with new attributes.
    Same,
    Directory,
    File(Extent),
    /// A hard link to the file at this path.
    HardLink(String),
    Symlink(String),
    /// A named pipe or a socket.
    Special,
}

/// The location of a file's contents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    /// An index into [`Manifest::blobs`].
    pub(super) blob: usize,
    pub(super) offset: u64,
    pub(super) size: u64,
    /// A short hash of the contents, for comparing two results.
    pub(super) hash: u32,
}

/// How a hit chooses a modification time.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Time {
    Unchanged,
    /// Nanoseconds since the Unix epoch.
    Exact(i64),
    /// The current time, plus this many nanoseconds to preserve the order of the outputs.
    Now(u32),
    /// The current time, rounded down to a whole second.
    NowRounded,
    /// The modification time that the input at this path had before the step, as `cp -p` sets it.
    Of(String),
    OfRounded(String),
}

impl Manifest {
    /// Returns the paths whose contents or modes differ between the two manifests.
    pub(super) fn differences<'a>(&'a self, other: &'a Self) -> Vec<&'a String> {
        let [ours, theirs] = [self, other].map(|manifest| {
            let changes = manifest.changes.iter().filter(|it| !it.is_directory_attributes());
            BTreeMap::from_iter(changes.map(|change| (&change.path, change)))
        });
        let is_same =
            |path| ours.get(path).zip(theirs.get(path)).is_some_and(|(a, b)| a.is_like(b));
        let added = theirs.keys().filter(|path| !ours.contains_key(*path));
        ours.keys().chain(added).copied().filter(|path| !is_same(*path)).collect()
    }
}

impl Change {
    pub(super) fn is_dir(&self) -> bool {
        rustix::fs::FileType::from_raw_mode(self.mode).is_dir()
    }

    pub(super) fn is_directory_attributes(&self) -> bool {
        self.entry == Entry::Same && self.is_dir()
    }

    fn is_like(&self, other: &Self) -> bool {
        let has_same_entry = match (&self.entry, &other.entry) {
            (Entry::File(a), Entry::File(b)) => (a.size, a.hash) == (b.size, b.hash),
            (a, b) => a == b,
        };
        has_same_entry && self.mode == other.mode
    }
}
