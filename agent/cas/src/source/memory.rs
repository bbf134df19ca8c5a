//! What was brought along of a repository before, in one text file beside the store.
//!
//! Only a memory: where it is missing or torn, all is packed again.

use std::fmt::Write as _;
use std::path::Path;

use steading_model::Digest;

/// First line of the file.
const HEADER: &str = "steading repository 1";

/// Largest file that is read, bytes.
const BYTES_MAX: u64 = 64 << 20;

/// Most repositories that are remembered: a person goes back and forth between few.
const REPOSITORIES_MAX: usize = 32;

/// A pack of objects in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pack {
    /// As git calls it, without `pack-`.
    pub(super) name: String,
    pub(super) objects: Digest,
    pub(super) index: Digest,
    /// Names all that can be had from this pack and those before it.
    pub(super) holds: String,
    /// Commits in it of which nothing is missing here.
    pub(super) tips: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct Memory {
    /// By what it was made of; the last one was used last.
    repositories: Vec<(String, Digest)>,
    /// Packs that build upon each other, of commits with their files.
    commits: Vec<Pack>,
    /// Likewise, with all history.
    all: Vec<Pack>,
}

impl Memory {
    pub(super) fn load(path: &Path) -> Self {
        match std::fs::metadata(path) {
            Ok(meta) if meta.len() <= BYTES_MAX => (),
            _ => return Self::default(),
        }
        std::fs::read_to_string(path).ok().and_then(|text| Self::parse(&text)).unwrap_or_default()
    }

    fn parse(text: &str) -> Option<Self> {
        // The last line tells that none is missing.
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
                        holds: holds.to_owned(),
                        tips: tips.iter().map(ToString::to_string).collect(),
                    };
                    memory.packs(kind == "all").push(pack);
                }
                _ => return None,
            }
        }
        Some(memory)
    }

    /// Writes it. Where that fails, the next run takes longer.
    pub(super) fn save(&self, path: &Path) {
        let mut text = HEADER.to_owned();
        for (key, digest) in &self.repositories {
            let _ = write!(text, "\nrepository {key} {digest}");
        }
        for (kind, packs) in [("commits", &self.commits), ("all", &self.all)] {
            for Pack { name, objects, index, holds, tips } in packs {
                let _ = write!(text, "\n{kind} {name} {objects} {index} {holds}");
                tips.iter().for_each(|tip| text.extend([" ", tip]));
            }
        }
        text.push_str("\nend\n");
        // In one piece, for another process may read it.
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
