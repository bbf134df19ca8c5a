//! Checks a plan's job count and size against their limits. Also tracks the values that the plan's
//! job specifications share.
//!
//! A plan with too many jobs or bytes is rejected as a whole, before the jobs beyond the limit are
//! built. If the state machine rejects a plan later, the coordinator ends the run by adding a job
//! that reports the reason for the rejection.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use steading_model::Digest;
use steading_model::limits::JOBS_PER_RUN_MAX;

use super::Submission;
use steading_workflow::SharedValue;
use steading_workflow::expression::{JsonCache, Members};

/// Maximum size of one plan in bytes, including its specs, shared blobs, names and labels.
const PLAN_BYTES_MAX: usize = if cfg!(test) { 16 << 20 } else { 256 << 20 };

/// A value shared by several specs is stored as a separate blob if its copies would total more
/// bytes than this. Each such blob costs an agent another read, so only large runs use them.
const COPIES_BYTES_MAX: usize = 1 << 20;

/// Values smaller than this many bytes are always copied into each job spec, which is cheaper than
/// another blob read. Values from `PART_BYTES_MAX` upwards are always stored separately, even for a
/// job without a matrix, because a run may have thousands of such jobs.
const PART_BYTES_MIN: usize = 4 << 10;
const PART_BYTES_MAX: usize = 64 << 10;

/// A workflow call's input that several matrix combinations share counts toward the plan's size at
/// 1/`SHARED_INPUTS_DIVISOR` of its length. The discount covers only this many bytes of inputs per
/// combination, because a job spec copies all inputs before its size is counted.
const SHARED_INPUTS_BYTES_MAX: usize = 1 << 20;
const SHARED_INPUTS_DIVISOR: usize = 4;

/// Members of `github` that differ from run to run.
const RUN_IDENTITY_MEMBERS: [&str; 3] = ["run_id", "run_number", "run_attempt"];

/// Tracks the limits and shared blobs of one plan. The planners of all its workflows use the same
/// instance.
#[derive(Debug)]
pub(super) struct PlanBudget<'a> {
    file: &'a str,
    /// How many jobs may still be planned.
    jobs_remaining: Cell<usize>,
    bytes_remaining: Cell<usize>,
    /// The reason why the plan was rejected.
    rejection: OnceCell<String>,
    parts: RefCell<BTreeMap<Digest, Arc<[u8]>>>,
    /// Serialized values from the submission, keyed by the value's address and the number of specs
    /// that use it.
    shared: RefCell<BTreeMap<(usize, usize), SharedValue>>,
    /// Large input strings that have been counted, keyed by address. Holding the `Arc` prevents the
    /// address from being reused.
    texts: RefCell<BTreeMap<usize, Arc<str>>>,
    pub(super) json_cache: JsonCache,
    /// The keys of the jobs that an earlier plan excluded, entirely or for some matrix
    /// combinations.
    excluded_keys: BTreeSet<&'a str>,
    is_run_known: bool,
    needs_run_identity: Cell<bool>,
}

impl<'a> PlanBudget<'a> {
    pub(super) fn new(submission: &Submission<'a>) -> Self {
        let fates = submission.run.iter().flat_map(|run| run.fates);
        Self {
            file: &submission.pipeline.file,
            jobs_remaining: Cell::new(JOBS_PER_RUN_MAX.saturating_sub(submission.jobs)),
            bytes_remaining: Cell::new(PLAN_BYTES_MAX),
            rejection: OnceCell::new(),
            parts: RefCell::default(),
            shared: RefCell::default(),
            texts: RefCell::default(),
            json_cache: JsonCache::default(),
            excluded_keys: fates.filter(|it| it.is_excluded()).map(|it| it.key).collect(),
            is_run_known: submission.run.is_some(),
            needs_run_identity: Cell::new(false),
        }
    }

    /// The reason why the plan was rejected, if it was. Planning stops as soon as this is set.
    pub(super) fn rejection(&self) -> Option<&String> {
        self.rejection.get()
    }

    pub(super) fn was_excluded(&self, key: &str) -> bool {
        self.excluded_keys.contains(key)
    }

    /// Whether an expression read the run's ID, number or attempt before the run existed.
    pub(super) fn needs_run_identity(&self) -> bool {
        self.needs_run_identity.get()
    }

    pub(super) fn into_parts(self) -> BTreeMap<Digest, Arc<[u8]>> {
        self.parts.into_inner()
    }

    /// Checks that this many more jobs fit within the limit. Call this before building the jobs.
    pub(super) fn check_job_limit(&self, jobs: usize) -> Result<(), String> {
        if jobs <= self.jobs_remaining.get() {
            return Ok(());
        }
        Err(self.refuse(format!("the run has more than {JOBS_PER_RUN_MAX} jobs")))
    }

    /// Counts newly planned jobs, and rejects the plan if they exceed the limit.
    pub(super) fn add_jobs(&self, jobs: usize) {
        if self.check_job_limit(jobs).is_ok() {
            self.jobs_remaining.set(self.jobs_remaining.get() - jobs);
        }
    }

    /// Counts one input of a reusable workflow call toward the plan's size. `all` is the total
    /// input size of this matrix combination so far, including `text`. A string shared with another
    /// combination is discounted, because it costs time but no memory.
    pub(super) fn add_input(&self, text: &Arc<str>, all: usize) -> Result<(), String> {
        let is_known = text.len() >= PART_BYTES_MIN
            && all <= SHARED_INPUTS_BYTES_MAX
            && self.texts.borrow_mut().insert(text.as_ptr().addr(), text.clone()).is_some();
        self.add_bytes(text.len() / if is_known { SHARED_INPUTS_DIVISOR } else { 1 })
    }

    pub(super) fn add_bytes(&self, bytes: usize) -> Result<(), String> {
        match self.bytes_remaining.get().checked_sub(bytes) {
            Some(rest) => {
                self.bytes_remaining.set(rest);
                Ok(())
            }
            None => {
                let max = PLAN_BYTES_MAX >> 20;
                Err(self.refuse(format!("the run's job definitions exceed {max} MiB in total")))
            }
        }
    }

    fn refuse(&self, why: String) -> String {
        self.rejection.get_or_init(|| format!("{}: {why}", self.file)).clone()
    }

    /// Records whether an expression that is about to be evaluated reads the run's ID, number or
    /// attempt.
    pub(super) fn note_expression(&self, text: &str, is_condition: bool) {
        if !self.is_run_known && !self.needs_run_identity.get() {
            let mut members = Members::default();
            members.read(text, is_condition, "github");
            self.needs_run_identity.set(RUN_IDENTITY_MEMBERS.iter().any(|name| members.has(name)));
        }
    }

    /// Serializes a value borrowed from the submission for use in `copies` specs. The result is
    /// cached, so the value is serialized only once.
    pub(super) fn share<T: Serialize>(
        &self,
        value: &'a T,
        copies: usize,
    ) -> Result<SharedValue, String> {
        let known = (std::ptr::from_ref(value).addr(), copies);
        if let Some(shared) = self.shared.borrow().get(&known) {
            return Ok(shared.clone());
        }
        let shared = self.share_computed(value, copies)?;
        self.shared.borrow_mut().insert(known, shared.clone());
        Ok(shared)
    }

    /// Serializes a computed value, either inline or as a separate blob. `copies` is the number of
    /// job specifications that contain the value.
    pub(super) fn share_computed<T: Serialize>(
        &self,
        value: &T,
        copies: usize,
    ) -> Result<SharedValue, String> {
        let json = serde_json::to_vec(value).map_err(|error| error.to_string())?;
        let bytes_max = COPIES_BYTES_MAX / copies.max(1);
        if json.len() < bytes_max.clamp(PART_BYTES_MIN, PART_BYTES_MAX) {
            return Ok(SharedValue::Inline(json.into()));
        }
        let digest = Digest { hash: blake3::hash(&json).into(), size: json.len() as u64 };
        if !self.parts.borrow().contains_key(&digest) {
            self.add_bytes(json.len())?;
            self.parts.borrow_mut().insert(digest, json.into());
        }
        Ok(SharedValue::Part(digest))
    }
}
