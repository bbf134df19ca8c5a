//! A deterministic simulator that runs a whole farm on one thread, in virtual time.
//!
//! The replicas, the Raft log and the state machine are production code, running on a simulated
//! disk that loses unsynced writes. The rest of the coordinator, the agents and the clients are
//! models. The network drops, duplicates and delays messages, and can be partitioned. A seed
//! determines every choice, so a simulation can be replayed exactly.
//!
//! [`run`] simulates one seed. The `Audit` checks invariants on every applied batch of proposals,
//! and the `World` checks them whenever a job starts or thaws. The remaining checks run at the end,
//! when faults have stopped and all work must have finished.

mod agent;
mod checks;
mod coordinator_model;
mod event_queue;
mod faults;
mod network;
mod replica_host;
mod rpc_calls;
mod workload;
mod world;

pub use checks::coverage_counters::{Seen, Tally};
pub use checks::mutation::{Mutation, with as with_mutation};
pub use faults::schedule::{Focus, Options};

use std::fmt;

use world::World;

/// The result of a simulation that violated no invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Hash of the event trace. Identical simulations have identical hashes.
    pub hash: u64,
    /// Number of events processed.
    pub steps: u64,
    /// Elapsed virtual time, in milliseconds.
    pub virtual_ms: u64,
    pub tally: Tally,
}

/// The result of a simulation that violated an invariant.
#[derive(Clone, Debug)]
pub struct Violation {
    pub seed: u64,
    pub what: String,
    pub steps: u64,
    pub hash: u64,
    /// The faults injected before the violation, each with its index in the seed's fault schedule.
    pub faults: Vec<(usize, String)>,
    /// The last lines of the trace, if tracing was enabled.
    pub trace: Vec<String>,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}, step {}: {}", self.seed, self.steps, self.what)?;
        for line in &self.trace {
            writeln!(f, "  {line}")?;
        }
        for (place, fault) in &self.faults {
            writeln!(f, "  fault {place}: {fault}")?;
        }
        Ok(())
    }
}

/// Runs one simulation to completion.
///
/// # Errors
///
/// Returns the [`Violation`] if an invariant was violated.
pub fn run(options: &Options) -> Result<Report, Box<Violation>> {
    World::new(options.clone()).run_to_completion()
}

/// Shrinks a failure by removing each fault that is not needed to cause a violation, then replays
/// the result with tracing enabled. Tries at most `tries` removals.
pub fn minimise(options: &Options, found: Box<Violation>, tries: usize) -> Box<Violation> {
    let mut options = options.clone();
    let mut best = found;
    let mut left: Vec<usize> = best.faults.iter().map(|(place, _)| *place).collect();
    for _ in 0..tries {
        let Some(place) = left.pop() else { break };
        options.skipped_faults.push(place);
        match run(&options) {
            Err(violation) => {
                left.retain(|place| violation.faults.iter().any(|(other, _)| other == place));
                best = violation;
            }
            Ok(_) => {
                options.skipped_faults.pop();
            }
        }
    }
    options.keep_trace = true;
    run(&options).err().unwrap_or(best)
}
