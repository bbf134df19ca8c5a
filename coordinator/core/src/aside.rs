//! The attempts of jobs that a retry plans anew, until their successors have them.
//!
//! 1. A retry forgets such a job. If an agent ever had it, its attempts are set aside, under its run, key and name.
//! 2. The next job of that run, key and name goes on counting from there; one that is skipped has any name, if there is
//!    but one. It has an id of its own: to artifacts,
//!    releases and rollouts it is another job, and no late word of the old one reaches it.
//! 3. What nobody takes goes with the run, or when a later retry sets jobs of that key aside: a leg that its matrix has no
//!    more, or a job of another name.
//!
//! A retry that is cancelled before it has planned them loses nothing, for the next one finds them here.

use std::sync::Arc;

use steading_model::{JobId, RunId};

use crate::proposal::NewJob;
use crate::rows::{AsideKey, EndedAttempt, SetAside};
use crate::state::{State, Turn};

impl State {
    /// The attempts of the run that no job has just now.
    pub fn attempts_set_aside(&self, run: RunId) -> impl Iterator<Item = &EndedAttempt> {
        self.aside_of(run, None).flat_map(|(_, row)| row.attempts.values())
    }

    /// Before these jobs of the run are forgotten.
    pub(crate) fn set_aside(&mut self, turn: &Turn, run: RunId, jobs: &[JobId]) {
        let tried = jobs.iter().filter_map(|id| self.job(*id)).filter(|job| job.attempts > 0);
        let tried = Vec::from_iter(tried.map(|job| (job.id, Arc::clone(&job.definition))));
        for (_, definition) in &tried {
            self.forget_aside(run, Some(&definition.key));
        }
        for (id, definition) in tried {
            self.remember_last_attempt(turn, id);
            let attempts = self.earlier_attempts(id).map(|(number, row)| (number, row.clone()));
            let row = SetAside {
                name: name_of(&definition).map(str::to_owned),
                attempts: attempts.collect(),
            };
            self.aside.put(&(run, definition.key.clone(), id), row);
        }
    }

    /// Gives a new job the attempts of the one whose place it takes. The number of the last; 0 for none.
    pub(crate) fn take_attempts_over(&mut self, id: JobId, run: RunId, job: &NewJob) -> u32 {
        let (all, name) = (|| self.aside_of(run, Some(&job.key)), name_of(job));
        // Legs of one name come in the order in which they came before.
        let named = all().find(|(_, row)| row.name.as_deref() == name);
        let only = || {
            all().next().filter(|(_, row)| {
                all().nth(1).is_none() && job.leg == 0 && (name.is_none() || row.name.is_none())
            })
        };
        let found = named.or_else(only);
        let Some((key, row)) = found.map(|(key, row)| (key.clone(), Arc::clone(row))) else {
            return 0;
        };
        self.aside.set(&key, None);
        for (number, attempt) in &row.attempts {
            self.attempts.put(&(id, *number), attempt.clone());
        }
        row.attempts.keys().next_back().map_or(0, |last| *last as u32)
    }

    /// Those of one key, or all of the run.
    pub(crate) fn forget_aside(&mut self, run: RunId, key: Option<&str>) {
        self.aside.remove_all(self.aside_of(run, key).map(|(key, _)| key.clone()).collect());
    }

    fn aside_of<'a>(
        &'a self,
        run: RunId,
        key: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a AsideKey, &'a Arc<SetAside>)> {
        let first = (run, key.unwrap_or_default().to_owned(), JobId::from_counter(0));
        let is_of = move |it: &AsideKey| it.0 == run && key.is_none_or(|key| it.1 == key);
        self.aside.range(first..).take_while(move |(it, _)| is_of(it))
    }
}

/// None of one that was not to run: its name may have expressions that nobody has worked out.
fn name_of(job: &NewJob) -> Option<&str> {
    (job.spec.size > 0).then_some(&job.name)
}
