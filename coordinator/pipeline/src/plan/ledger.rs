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
use crate::expression::{Documents, Members};
use crate::stored::Shared;

/// Most bytes of one plan: of its specs, of what they share, and of names and labels.
const PLAN_BYTES_MAX: usize = if cfg!(test) { 16 << 20 } else { 256 << 20 };

/// What specs have alike is a blob of its own where its copies would have more bytes than this.
/// Agents of an earlier version read no such specs, so only large runs have them.
const COPIES_BYTES_MAX: usize = 1 << 20;

/// Below this size a copy in each spec is cheaper than another read, above this one no spec has
/// its own: a run may have thousands of jobs of one leg. Bytes.
const PART_BYTES_MIN: usize = 4 << 10;
const PART_BYTES_MAX: usize = 64 << 10;

/// So many bytes of a leg's inputs count less where they are shared, and so many times less. A spec copies them
/// all before it is counted.
const SHARED_INPUTS_BYTES_MAX: usize = 1 << 20;
const SHARED_INPUTS_DIVISOR: usize = 4;

/// Members of `github` that differ from run to run.
const OF_THE_RUN: [&str; 3] = ["run_id", "run_number", "run_attempt"];

/// Shared by the planners of all pipelines of a plan.
#[derive(Debug)]
pub(super) struct Ledger<'a> {
    file: &'a str,
    /// How many jobs may still be planned.
    room: Cell<usize>,
    bytes: Cell<usize>,
    /// Why there is no plan.
    refusal: OnceCell<String>,
    parts: RefCell<BTreeMap<Digest, Arc<[u8]>>>,
    /// By the addresses of what is borrowed from the submission, and how many specs have it.
    shared: RefCell<BTreeMap<(usize, usize), Shared>>,
    /// Large texts that were counted, by their addresses, which no other one gets meanwhile.
    texts: RefCell<BTreeMap<usize, Arc<str>>>,
    pub(super) documents: Documents,
    /// Keys of which earlier plans have left out a leg.
    left_out: BTreeSet<&'a str>,
    is_run_known: bool,
    asks_for_run: Cell<bool>,
}

impl<'a> Ledger<'a> {
    pub(super) fn new(submission: &Submission<'a>) -> Self {
        let fates = submission.run.iter().flat_map(|run| run.fates);
        Self {
            file: &submission.pipeline.file,
            room: Cell::new(JOBS_PER_RUN_MAX.saturating_sub(submission.jobs)),
            bytes: Cell::new(PLAN_BYTES_MAX),
            refusal: OnceCell::new(),
            parts: RefCell::default(),
            shared: RefCell::default(),
            texts: RefCell::default(),
            documents: Documents::default(),
            left_out: fates.filter(|it| it.is_left_out()).map(|it| it.key).collect(),
            is_run_known: submission.run.is_some(),
            asks_for_run: Cell::new(false),
        }
    }

    /// Why there is no plan, as soon as that is known: nothing more is planned then.
    pub(super) fn refusal(&self) -> Option<&String> {
        self.refusal.get()
    }

    pub(super) fn was_left_out(&self, key: &str) -> bool {
        self.left_out.contains(key)
    }

    /// Whether an expression wanted to know which run it is, and was not told.
    pub(super) fn asks_for_run(&self) -> bool {
        self.asks_for_run.get()
    }

    pub(super) fn into_parts(self) -> BTreeMap<Digest, Arc<[u8]>> {
        self.parts.into_inner()
    }

    /// Asked before so many jobs are made.
    pub(super) fn check_room(&self, jobs: usize) -> Result<(), String> {
        if jobs <= self.room.get() {
            return Ok(());
        }
        Err(self.refuse(format!("the run has more than {JOBS_PER_RUN_MAX} jobs")))
    }

    /// So many jobs were made. Beyond the bound there is no plan.
    pub(super) fn add_jobs(&self, jobs: usize) {
        if self.check_room(jobs).is_ok() {
            self.room.set(self.room.get() - jobs);
        }
    }

    /// An input of a call, whose leg has `all` bytes with it. What another leg has, too, takes time and no room.
    pub(super) fn add_input(&self, text: &Arc<str>, all: usize) -> Result<(), String> {
        let is_known = text.len() >= PART_BYTES_MIN
            && all <= SHARED_INPUTS_BYTES_MAX
            && self.texts.borrow_mut().insert(text.as_ptr().addr(), text.clone()).is_some();
        self.add_bytes(text.len() / if is_known { SHARED_INPUTS_DIVISOR } else { 1 })
    }

    pub(super) fn add_bytes(&self, bytes: usize) -> Result<(), String> {
        match self.bytes.get().checked_sub(bytes) {
            Some(rest) => {
                self.bytes.set(rest);
                Ok(())
            }
            None => {
                let max = PLAN_BYTES_MAX >> 20;
                Err(self.refuse(format!("the run's job definitions exceed {max} MiB in total")))
            }
        }
    }

    fn refuse(&self, why: String) -> String {
        self.refusal.get_or_init(|| format!("{}: {why}", self.file)).clone()
    }

    /// An expression is about to be evaluated.
    pub(super) fn note_expression(&self, text: &str, is_condition: bool) {
        if !self.is_run_known && !self.asks_for_run.get() {
            let mut members = Members::default();
            members.read(text, is_condition, "github");
            self.asks_for_run.set(OF_THE_RUN.iter().any(|name| members.has(name)));
        }
    }

    /// What is borrowed from the submission is written once, however many specs have it.
    pub(super) fn share<T: Serialize>(
        &self,
        value: &'a T,
        copies: usize,
    ) -> Result<Shared, String> {
        let known = (std::ptr::from_ref(value).addr(), copies);
        if let Some(shared) = self.shared.borrow().get(&known) {
            return Ok(shared.clone());
        }
        let shared = self.share_made(value, copies)?;
        self.shared.borrow_mut().insert(known, shared.clone());
        Ok(shared)
    }

    /// What was made for some specs.
    pub(super) fn share_made<T: Serialize>(
        &self,
        value: &T,
        copies: usize,
    ) -> Result<Shared, String> {
        let json = serde_json::to_vec(value).map_err(|error| error.to_string())?;
        let bytes_max = COPIES_BYTES_MAX / copies.max(1);
        if json.len() < bytes_max.clamp(PART_BYTES_MIN, PART_BYTES_MAX) {
            return Ok(Shared::Small(json.into()));
        }
        let digest = Digest { hash: blake3::hash(&json).into(), size: json.len() as u64 };
        if !self.parts.borrow().contains_key(&digest) {
            self.add_bytes(json.len())?;
            self.parts.borrow_mut().insert(digest, json.into());
        }
        Ok(Shared::Part(digest))
    }
}
