//! The keys that sign release provenance and the audit trail.
//!
//! A farm-wide *shared key* signs the audit trail. From feature level 14, each project has one key
//! for the releases of trusted runs and another for its other releases. Below that level, the
//! shared key signs all releases too.
//!
//! A project's keys are created on first use. Rotating the shared key retires all project keys too.

use steading_model::{Principal, ProjectId, Timestamp};

use crate::deploy::rows::ReleaseKey;
use crate::machine::effect::Rejection;
use crate::machine::limits::{at_most, check_capacity};
use crate::machine::state::{ApplyContext, State};
use crate::projects::rows::ProjectKey;

/// Maximum number of shared keys, including retired keys. A project has at most two keys per shared
/// key.
const KEYS_MAX: usize = 1_000;

/// Maximum combined size of a public key and its encrypted private key, in bytes.
const KEY_BYTES_MAX: usize = 1 << 10;

impl State {
    /// The shared keys with their numbers, oldest first. The last key is active.
    pub fn release_keys(&self) -> impl DoubleEndedIterator<Item = (u64, &ReleaseKey)> {
        self.keys_of(None)
    }

    /// The project's keys, oldest first.
    pub fn project_keys(&self, project: ProjectId) -> impl DoubleEndedIterator<Item = &ReleaseKey> {
        self.keys_of(Some(project)).map(|(_, key)| key)
    }

    /// The key that signs the releases of the project's trusted runs, or of its other runs if
    /// `trusted` is false. `None` if the key has not been created yet.
    pub fn active_project_key(&self, project: ProjectId, trusted: bool) -> Option<&ReleaseKey> {
        self.project_keys(project).rfind(|it| it.trusted == trusted && !it.sealed.is_empty())
    }

    /// Adds a shared key and retires all other keys. Every key that was in use at or after
    /// `stolen_since` is marked as stolen.
    pub(super) fn add_release_key(
        &mut self,
        ctx: &ApplyContext,
        (after, key): (u64, ReleaseKey),
        stolen_since: Option<Timestamp>,
        by: &Principal,
    ) -> Result<(), Rejection> {
        self.check_new_key(after, &key)?;
        check_capacity("release signing keys", self.release_keys().count(), KEYS_MAX)?;
        let mut until = ctx.now;
        let all =
            self.release_keys.iter().rev().map(|(number, it)| (*number, ReleaseKey::clone(it)));
        for (number, old) in Vec::from_iter(all) {
            let stolen = stolen_since.filter(|since| number >= after || *since <= until);
            if old.project.is_none() {
                until = old.from;
            }
            let stolen_since = stolen.into_iter().chain(old.stolen_since).min();
            self.release_keys.put(&number, ReleaseKey { sealed: Vec::new(), stolen_since, ..old });
        }
        let number = self.append_key(key).to_string();
        let what = if stolen_since.is_some() { "key.stolen" } else { "key.added" };
        let since = stolen_since.map(Timestamp::date).unwrap_or_default();
        self.audit(ctx, (what, by.as_str(), None), &[("key", &number), ("since", &since)]);
        Ok(())
    }

    /// Adds a project's signing key, unless the project already has an active key for the same
    /// trust level.
    pub(super) fn add_project_key(
        &mut self,
        project: &ProjectKey,
        (after, key): (u64, ReleaseKey),
    ) -> Result<(), Rejection> {
        self.check_new_key(after, &key)?;
        if self.project(&project.name).is_none_or(|it| it.id != project.id) {
            return Err(Rejection::ProjectUnknown);
        }
        if self.active_project_key(project.id, key.trusted).is_some() {
            return Err(Rejection::AlreadyRecorded);
        }
        self.append_key(key);
        Ok(())
    }

    pub(super) fn remove_project_keys(&mut self, project: ProjectId) {
        self.release_keys.remove_all(self.keys_of(Some(project)).map(|it| it.0).collect());
    }

    /// `after` must be the number of the active shared key, or 0 if there is none.
    fn check_new_key(&self, after: u64, key: &ReleaseKey) -> Result<(), Rejection> {
        if self.release_keys().next_back().map_or(0, |it| it.0) != after {
            return Err(Rejection::AlreadyRecorded);
        }
        at_most("size in bytes of the key", key.public.len() + key.sealed.len(), KEY_BYTES_MAX)
    }

    fn append_key(&mut self, key: ReleaseKey) -> u64 {
        let number = self.release_keys.iter().next_back().map_or(1, |it| it.0 + 1);
        self.release_keys.put(&number, key);
        number
    }

    fn keys_of(
        &self,
        project: Option<ProjectId>,
    ) -> impl DoubleEndedIterator<Item = (u64, &ReleaseKey)> {
        let all = self.release_keys.iter().map(|(number, key)| (*number, key.as_ref()));
        all.filter(move |(_, key)| key.project == project)
    }
}
