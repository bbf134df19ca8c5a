//! What stands between a blob that nobody needs and its deletion.
//!
//! 1. A pass of the collector writes the blobs that no root reaches into a list, `collector/condemned`.
//! 2. Every coordinator answers by a list that is a minute old at most. Where it is asked for a blob of it, or given
//!    one, it writes a pardon, `collector/pardons/LIST/…`, **and then** looks for closings.
//! 3. A pass that begins a day or more after the list takes those of its blobs that are still not reached. It writes
//!    them into a closing, `collector/closings/LIST-…`, **and then** reads the pardons, and whether the list stands.
//! 4. It deletes the rest within 30 s of that, removes the closing, and in the end replaces the list.
//! 5. Of 2 and 3 one sees the other. Who sees a closing of its blob waits until it is gone, for 60 s at most, and then
//!    looks whether the blob is there. Who finds a new list waits likewise for closings of others.
//!
//! So a blob stays for a day, less that minute, after anybody was told that it is there; and no two clocks are compared.
//!
//! Attacked. *Old leader*: 3 and 5. *Power cut* in 4: the next pass goes on with the same list and pardons. *Lost answer*
//! of a deletion: its closing stays, and is waited out. What is left: a deletion that is under way for half a minute.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use steading_model::{Digest, DigestFunction, Space};
use tokio::time::Instant;

use super::{Origin, OriginError};

pub(super) const FOLDER: &str = "collector";
pub(super) const LIST: &str = "condemned";
pub(super) const PARDONS: &str = "pardons";
pub(super) const CLOSINGS: &str = "closings";

/// For how long a list is believed to be the newest.
const FRESH: Duration = Duration::from_secs(60);

/// For how long a closing is waited for. Its collector deletes for half as long.
pub(super) const CLOSING_MAX: Duration = Duration::from_secs(60);

/// Between two looks at it.
const LOOK_PERIOD: Duration = Duration::from_millis(500);

/// A list: 32 random bytes, for each blob 8 of a hash under that key, in order, and the BLAKE3 of it all.
#[derive(Debug, Default)]
pub(super) struct List {
    pub(super) key: [u8; 32],
    pub(super) marks: Vec<u64>,
}

impl List {
    pub(super) fn name(&self) -> String {
        hex::encode(&self.key[..8])
    }

    /// What stands for a blob in this list, in its pardons and its closings.
    pub(super) fn mark(&self, space: Space, function: DigestFunction, digest: &Digest) -> u64 {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(&space.number().to_le_bytes()).update(&digest.hash);
        hasher.update(&digest.size.to_le_bytes()).update(function.as_str().as_bytes());
        let mut mark = [0; 8];
        hasher.finalize_xof().fill(&mut mark);
        u64::from_le_bytes(mark)
    }

    /// The blob's mark, if it is condemned.
    pub(super) fn find(&self, space: Space, function: DigestFunction, it: &Digest) -> Option<u64> {
        let mark = (!self.marks.is_empty()).then(|| self.mark(space, function, it))?;
        self.marks.binary_search(&mark).is_ok().then_some(mark)
    }

    pub(super) fn into_bytes(mut self) -> Bytes {
        self.marks.sort_unstable();
        let mut bytes = [&self.key[..], &encode(&self.marks)].concat();
        bytes.extend(*blake3::hash(&bytes).as_bytes());
        bytes.into()
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (body, sum) = bytes.split_last_chunk::<32>()?;
        let (key, marks) = body.split_first_chunk()?;
        let list = Self { key: *key, marks: decode(marks).collect() };
        (blake3::hash(body).as_bytes() == sum).then_some(list)
    }
}

pub(super) fn encode(marks: &[u64]) -> Bytes {
    marks.iter().flat_map(|mark| mark.to_le_bytes()).collect()
}

pub(super) fn decode(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.as_chunks().0.iter().map(|mark| u64::from_le_bytes(*mark))
}

/// What tells one list from the next without reading it, and when it was written.
pub(super) type Version = (Option<String>, SystemTime);

/// What a coordinator has heard of the collector.
#[derive(Debug, Default)]
pub(super) struct Heard {
    list: tokio::sync::Mutex<(Option<Instant>, Option<Version>, Arc<InForce>)>,
    /// Closings, each with when it was first seen.
    closings: Mutex<HashMap<String, Instant>>,
}

#[derive(Debug, Default)]
struct InForce {
    list: List,
    /// Those of it that this coordinator spared.
    pardoned: Mutex<HashSet<u64>>,
}

impl Origin {
    /// Those of these blobs that are there when this returns stay for a day.
    pub(super) async fn spare(
        &self,
        function: DigestFunction,
        digests: &[Digest],
    ) -> Result<(), OriginError> {
        let InForce { list, pardoned } = &*self.list_in_force().await?;
        let condemned =
            digests.iter().filter_map(|it| Some((list.find(self.1, function, it)?, it)));
        let mut condemned: HashMap<u64, &Digest> = condemned.collect();
        condemned.retain(|mark, _| !pardoned.lock().contains(mark));
        if condemned.is_empty() {
            return Ok(());
        }
        let marks: Vec<u64> = condemned.keys().copied().collect();
        let name = [FOLDER, PARDONS, &list.name(), &steading_base::uuid()];
        self.put_object(&name, encode(&marks)).await?;
        self.outwait(|_, marks| decode(marks).any(|mark| condemned.contains_key(&mark))).await?;
        for digest in condemned.into_values() {
            self.0.known.remove((self.1, function, *digest));
        }
        pardoned.lock().extend(marks);
        Ok(())
    }

    async fn list_in_force(&self) -> Result<Arc<InForce>, OriginError> {
        let (looked, known, in_force) = &mut *self.0.collector.list.lock().await;
        if looked.is_none_or(|at| at.elapsed() >= FRESH) {
            let began = Instant::now();
            let version = self.list_version().await?;
            if version != *known {
                let list = self.read_list().await?;
                let own = list.name();
                self.outwait(|name, _| !name.starts_with(&own)).await?;
                self.0.known.clear();
                *in_force = Arc::new(InForce { list, pardoned: Mutex::default() });
            }
            (*looked, *known) = (Some(began), version);
        }
        Ok(Arc::clone(in_force))
    }

    pub(super) async fn list_version(&self) -> Result<Option<Version>, OriginError> {
        match self.head(&self.path([FOLDER, LIST])).await? {
            Some(found) => Ok(Some((found.e_tag, found.last_modified.into()))),
            None => self.mounted().await.map(|()| None),
        }
    }

    /// One that is damaged condemns nothing.
    pub(super) async fn read_list(&self) -> Result<List, OriginError> {
        let bytes = self.read_any(&self.path([FOLDER, LIST])).await?;
        Ok(bytes.and_then(|bytes| List::parse(&bytes)).unwrap_or_default())
    }

    /// Waits until no collector deletes any more under a closing that `matters`, by its name and content.
    /// Answers the names of those that were left behind.
    pub(super) async fn outwait(
        &self,
        matters: impl Fn(&str, &[u8]) -> bool,
    ) -> Result<Vec<String>, OriginError> {
        // Those that come later have seen what made this necessary.
        let listed = self.list_objects(&[FOLDER, CLOSINGS]).await?;
        let closings: Vec<(String, Instant)> = {
            let mut seen = self.0.collector.closings.lock();
            seen.retain(|name, _| listed.iter().any(|it| it.name == *name));
            let since = |name: String| (name.clone(), *seen.entry(name).or_insert(Instant::now()));
            listed.into_iter().map(|it| it.name).map(since).collect()
        };
        let mut left = Vec::new();
        for (name, since) in closings {
            let path = self.path([FOLDER, CLOSINGS, &name]);
            while since.elapsed() < CLOSING_MAX
                && self.read_any(&path).await?.is_some_and(|marks| matters(&name, &marks))
            {
                tokio::time::sleep(LOOK_PERIOD).await;
            }
            left.extend((since.elapsed() >= CLOSING_MAX).then_some(name));
        }
        Ok(left)
    }
}
