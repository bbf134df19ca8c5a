//! Tests that the step cache never returns a wrong result. Whatever changes on the machine or in
//! the job, a cached step must produce the same result as an uncached step. If nothing relevant
//! changed, the step must be a cache hit.

mod agent_environment;
mod concurrent_changes;
mod env_variables;
mod job_leftovers;
mod job_root_changes;
mod masked_secrets;
mod modification_times;
mod needless_misses;
mod path_lookup;
mod random_builds;
mod restored_outputs;
mod system_tools;
mod uncached_equivalence;
mod version_managers;

use steading_capabilities::skip;
use steading_protocol_tests::isolated_machine::{CacheScenario, Machine, Then, cached};

use crate::STEAD;

/// The default scenario: nothing changes between the two runs, and the second run is a cache hit.
const DEFAULT_SCENARIO: CacheScenario<'_> =
    CacheScenario { before: "true", steps: "", between: "true", then: Then::Hit };

/// Runs a scenario on a fresh isolated machine, with one cached step whose `script` writes
/// `out.txt`.
fn check(before: &str, script: &str, between: &str, then: Then) {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.run_scenario(&CacheScenario { before, steps: &cached(script), between, then });
}

/// Returns a setup script that makes every run use a non-root user. Returns `None` if such users
/// cannot create namespaces.
fn as_a_user(machine: &Machine) -> Option<String> {
    let user = "setpriv --reuid 4711 --regid 4711 --groups 4711,4712";
    if machine.sh(&format!("{user} unshare --user --mount true || echo no")) == "no\n" {
        skip("namespaces", "users cannot create namespaces");
        return None;
    }
    Some(format!(
        "echo 'story:x:4711:4711::/:/bin/sh' >> /etc/passwd; chmod 777 . home
         echo 'AS=\"{user}\"' > start"
    ))
}
