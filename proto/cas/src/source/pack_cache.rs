//! A cache of the Git packs and stored repositories (objects, refs and index) that earlier source
//! snapshots produced. It is kept in one text file next to the blob store.
//!
//! The cache is only an optimization. If its file is missing or truncated, everything is packed
//! again.

use std::fmt::Write as _;
use std::path::Path;

use steading_model::Digest;

/// The first line of the cache file.
const HEADER: &str = "steading repository 1";

/// A cache file larger than this is ignored.
const BYTES_MAX: u64 = 64 << 20;

/// Maximum number of cached repositories. A user typically switches between only a few commits and
/// sets of changes.
const REPOSITORIES_MAX: usize = 32;

/// A Git pack whose files are in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pack {
    /// Git's name for the pack, without the `pack-` prefix.
    pub(super) name: String,
    pub(super) objects: Digest,
    pub(super) index: Digest,
    /// A hash of the requested history. This pack and the packs before it together contain that
    /// history.
    pub(super) request_hash: String,
    /// Commits that this pack and its predecessors cover completely, so that later packs can
    /// exclude them.
    pub(super) tips: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct PackCache {
    /// The root digests of stored repositories, keyed by a hash of their inputs, with the most
    /// recent last.
    repositories: Vec<(String, Digest)>,
    /// The chain of incremental packs for shallow histories.
    commits: Vec<Pack>,
    /// The chain of incremental packs for the full history.
    all: Vec<Pack>,
}

impl PackCache {
    pub(super) fn load(path: &Path) -> Self {
        match std::fs::metadata(path) {
            Ok(meta) if meta.len() <= BYTES_MAX => (),
            _ => return Self::default(),
        }
        std::fs::read_to_string(path).ok().and_then(|text| Self::parse(&text)).unwrap_or_default()
    }

    fn parse(text: &str) -> Option<Self> {
        // The final `end` line shows that the file is complete.
        let text = text.strip_prefix(HEADER)?.strip_suffix("\nend\n")?;
        let mut memory = Self::default();
        for line in text.lines().filter(|line| !line.is_empty()) {
            let fields: Vec<&str> = line.split(' ').collect();
            match fields[..] {
                ["repository", key, digest] => {
                    memory.repositories.push((key.to_owned(), digest.parse().ok()?));
                }
                [kind @ ("commits" | "all"), name, objects, index, holds, ref tips @ ..] => {
                    let pack = Pack {
                        name: name.to_owned(),
                        objects: objects.parse().ok()?,
                        index: index.parse().ok()?,
                        request_hash: holds.to_owned(),
                        tips: tips.iter().map(ToString::to_string).collect(),
                    };
                    memory.packs(kind == "all").push(pack);
                }
                _ => return None,
            }
        }
        Some(memory)
    }

    /// Saves the cache. A failure only slows down the next run.
    pub(super) fn save(&self, path: &Path) {
        let mut text = HEADER.to_owned();
        for (key, digest) in &self.repositories {
            let _ = write!(text, "\nrepository {key} {digest}");
        }
        for (kind, packs) in [("commits", &self.commits), ("all", &self.all)] {
            for Pack { name, objects, index, request_hash: holds, tips } in packs {
                let _ = write!(text, "\n{kind} {name} {objects} {index} {holds}");
                tips.iter().for_each(|tip| text.extend([" ", tip]));
            }
        }
        text.push_str("\nend\n");
        // Replace the file atomically, because another process may be reading it.
        if let Err(error) = steading_base::replace(path, text.as_bytes()) {
            tracing::debug!(path = %path.display(), %error, "cannot save the Git pack list");
        }
    }

    pub(super) fn repository(&self, key: &str) -> Option<Digest> {
        self.repositories.iter().find(|(known, _)| known == key).map(|(_, digest)| *digest)
    }

    pub(super) fn remember(&mut self, key: String, repository: Digest) {
        self.repositories.retain(|(known, _)| *known != key);
        self.repositories.push((key, repository));
        let old = self.repositories.len().saturating_sub(REPOSITORIES_MAX);
        self.repositories.drain(..old);
    }

    pub(super) fn packs(&mut self, all: bool) -> &mut Vec<Pack> {
        if all { &mut self.all } else { &mut self.commits }
    }
}
