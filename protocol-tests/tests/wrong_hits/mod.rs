//! Whatever changes on a machine or in a job, a cached step's result is the one that it would
//! have without a cache; and where nothing changed that matters, it is a hit.

mod alike;
mod jobs;
mod kept;
mod managers;
mod meanwhile;
mod misses;
mod path;
mod secrets;
mod started;
mod times;
mod tools;
mod trees;
mod variables;

use steading_capabilities::skip;
use steading_protocol_tests::machine::{Machine, Story, Then, cached};

use crate::STEAD;

/// Nothing happens between the runs.
const STORY: Story<'_> = Story { before: "true", steps: "", between: "true", then: Then::Hit };

/// Tells the story of one cached step, whose script writes `out.txt`, on a machine of its own.
fn check(before: &str, script: &str, between: &str, then: Then) {
    let Some(machine) = Machine::new(STEAD, &[]) else { return };
    machine.tell(&Story { before, steps: &cached(script), between, then });
}

/// Shell that makes each run one of a user who is not root; none where users get no sandboxes.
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
