//! Builds the environment of a rollout's scripts, and the command for shifting traffic manually.

use super::super::input;
use super::Rollout;
use super::plan::Script;
use crate::native::deploy;

/// The `NUMBER` variable is the lease epoch times this constant, plus the number of shifts in this
/// attempt.
const SHIFTS_MAX: u64 = 1_000;

/// Maximum length in bytes of the command shown for a manual traffic shift.
const MANUAL_COMMAND_BYTES_MAX: usize = 2 << 10;

impl Rollout<'_, '_, '_> {
    pub(super) fn variables(&self) -> Vec<(String, String)> {
        let (at, orders) = (&self.progress, &self.orders);
        let old = if at.old == at.new { "" } else { &at.old };
        let image = |repository: &str, digest: &str| {
            if repository.is_empty() || digest.is_empty() {
                String::new()
            } else {
                format!("{repository}@{digest}")
            }
        };
        let all = [
            ("NEW", at.new.clone()),
            ("OLD", old.to_owned()),
            ("WEIGHT", at.weight.to_string()),
            ("NUMBER", (self.work.host.lease.epoch * SHIFTS_MAX + self.shifts).to_string()),
            ("PHASE", self.phase_name()),
            ("NEW_HANDLE", at.new_handle.clone()),
            ("OLD_HANDLE", if old.is_empty() { String::new() } else { at.old_handle.clone() }),
            ("NEW_IMAGE", image(&orders.new_image, &at.new)),
            ("OLD_IMAGE", image(&orders.old_image, old)),
            ("RELEASE", orders.name.clone()),
            ("ENVIRONMENT", orders.environment.clone()),
        ];
        let inputs = deploy::INPUTS.iter().filter_map(|name| {
            Some((format!("INPUT_{}", name.to_uppercase()), input(self.with, name)?.to_owned()))
        });
        all.into_iter().map(|(name, it)| (name.to_owned(), it)).chain(inputs).collect()
    }

    /// Returns a shell command that repeats the failed shift manually from a checkout.
    pub(super) fn manual_shift_command(&self) -> String {
        let quoted = |text: &str| format!("'{}'", text.replace('\'', "'\\''"));
        let command = match &self.plan.shift {
            Script::Shell(line) => format!("bash -ec {}", quoted(line)),
            Script::BuiltIn(program, verb) => format!("stead {program} {verb}"),
        };
        let words =
            self.variables().into_iter().map(|(name, it)| format!("{name}={} ", quoted(&it)));
        let line = self.work.state.secrets.mask(&(String::from_iter(words) + &command));
        if line.len() <= MANUAL_COMMAND_BYTES_MAX {
            line
        } else {
            format!(
                "the step's `shift` script with WEIGHT={} OLD={} NEW={}",
                self.progress.weight, self.progress.old, self.progress.new
            )
        }
    }
}
