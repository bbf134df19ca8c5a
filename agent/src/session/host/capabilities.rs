//! Proves each capability of a farm's agent by using it once, and records those that are missing.
//!
//! The agent's labels promise only what works, so it waits briefly for the checks before it
//! registers. A slower check continues in the background, and its capability is missing meanwhile.
//! Failed checks are repeated, because a container engine may start later than the agent.
//!
//! `stead run` checks nothing in advance: its user sees any error directly, and most workflows need
//! no engine.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use parking_lot::Mutex;
use steading_base::{Backoff, blocking, format_error_chain};
use steading_proto::v1::{self, Capability};
use tokio_util::sync::CancellationToken;

use crate::config::ContainersSetting;
use crate::exec::limits::Confinement;
use crate::exec::supervisor::Supervisor;
use crate::process::Command;
use crate::session::Agent;

/// The capabilities that can appear while the agent runs. Cgroups are set up only at startup.
/// [`Capability::Sandbox`] is the ability to observe the system calls of cached steps.
const RECOVERABLE: [Capability; 3] =
    [Capability::SlotUsers, Capability::Sandbox, Capability::Containers];

/// Timeout for one check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(90);

/// How long the agent waits for its first checks before it registers.
const STARTUP_WAIT: Duration = Duration::from_secs(10);

/// The reasons for a missing capability whose check has not failed.
const UNFINISHED: &str = "the check is still running";
const UNANNOUNCED: &str =
    "the check has passed; the agent will offer containers when its current jobs have ended";

/// Bounds on the backoff before failed checks are repeated.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// The capabilities whose last check failed, with the reasons.
#[derive(Debug, Default)]
pub(crate) struct MissingCapabilities {
    /// The outcome of each capability's last check.
    outcomes: Mutex<BTreeMap<Capability, Result<(), String>>>,
    /// Cancelled once every capability has been checked.
    checked: CancellationToken,
}

impl MissingCapabilities {
    pub(crate) fn contains(&self, capability: Capability) -> bool {
        self.reason(capability).is_some()
    }

    /// Lists the missing capabilities. If the agent's registration `lacks_container_label`,
    /// containers are missing even after their check has passed.
    pub(crate) fn report(&self, lacks_container_label: bool) -> v1::Capabilities {
        let missing =
            self.outcomes.lock().clone().into_iter().filter_map(|(capability, outcome)| {
                let is_unannounced = capability == Capability::Containers && lacks_container_label;
                let reason =
                    outcome.err().or_else(|| is_unannounced.then(|| UNANNOUNCED.to_owned()))?;
                Some(v1::MissingCapability { capability: capability.into(), reason })
            });
        v1::Capabilities { missing: missing.collect() }
    }

    fn reason(&self, capability: Capability) -> Option<String> {
        self.outcomes.lock().get(&capability)?.clone().err()
    }

    /// Records the outcome of a check, and logs any change.
    fn record(&self, capability: Capability, outcome: Result<(), String>) {
        let name = capability.as_str_name();
        let before = self.outcomes.lock().insert(capability, outcome.clone()).and_then(Result::err);
        match outcome {
            Ok(()) if before.is_some() => {
                tracing::info!(capability = name, "a missing capability is now available");
            }
            Err(why) if before.is_none_or(|before| before == UNFINISHED) => {
                tracing::warn!(capability = name, why, "the agent lacks a capability");
            }
            _ => (),
        }
    }
}

impl Agent {
    /// Checks all capabilities, and repeats the failed checks until they pass.
    pub(crate) async fn check_capabilities(&self) -> Infallible {
        if self.manages_disk_space() {
            self.check(Capability::ResourceLimits).await;
            futures_util::future::join_all(RECOVERABLE.map(|it| self.check(it))).await;
        }
        self.missing.checked.cancel();
        let mut backoff = Backoff::new(RETRY_MIN, RETRY_MAX);
        let is_missing = |capability: &Capability| self.missing.contains(*capability);
        while RECOVERABLE.iter().any(is_missing) {
            tokio::time::sleep(backoff.next_delay()).await;
            for capability in RECOVERABLE.into_iter().filter(is_missing) {
                self.check(capability).await;
            }
        }
        std::future::pending().await
    }

    /// Waits until the agent may register, while the same task polls [`Self::check_capabilities`].
    /// Capabilities whose checks take too long are recorded as missing.
    pub(crate) async fn wait_for_first_checks(&self) {
        if tokio::time::timeout(STARTUP_WAIT, self.missing.checked.cancelled()).await.is_ok() {
            return;
        }
        for capability in RECOVERABLE {
            if !self.missing.outcomes.lock().contains_key(&capability) {
                self.record_check(capability, Err(UNFINISHED.to_owned()));
            }
        }
    }

    /// Reports which parts of the wanted isolation the host lacks, once it has been tested.
    pub(crate) fn report_missing_isolation(&self) {
        let (Some(report), wanted) = (self.isolator.report(), self.isolator.wanted()) else {
            return;
        };
        if !self.manages_disk_space() {
            // A missing network is explained when a job first has to wait for another.
            match (&report.processes, &report.root) {
                (Err(why), _) if wanted.processes => {
                    tracing::warn!(
                        "jobs can signal your processes and change your toolchains: {why}"
                    );
                }
                (_, Err(why)) if wanted.root => {
                    tracing::warn!("jobs can change your toolchains: {why}");
                }
                _ => (),
            }
            return;
        }
        let outcomes = [
            (wanted.processes, Capability::JobProcesses, report.processes.clone()),
            (wanted.network, Capability::JobNetwork, report.network.clone().map(drop)),
            (wanted.root, Capability::DisposableRoot, report.root.clone()),
        ];
        for (_, capability, outcome) in outcomes.into_iter().filter(|(is_wanted, ..)| *is_wanted) {
            self.record_check(capability, outcome);
        }
        if self.isolator.why_serial().is_some() && self.config.slots > 1 {
            tracing::warn!(
                "the agent runs one job at a time, because jobs cannot have separate networks; pass \
                 `--network shared` to run them concurrently on this machine's network"
            );
        }
    }

    /// Whether jobs can use containers on this agent.
    pub(crate) fn has_containers(&self) -> bool {
        self.config.containers != ContainersSetting::None
            && !self.missing.contains(Capability::Containers)
    }

    async fn check(&self, capability: Capability) {
        let check = async {
            match capability {
                Capability::Containers => Box::pin(self.probe_containers()).await,
                Capability::Sandbox => blocking(steading_observe::support)
                    .await
                    .unwrap_or_else(|panicked| Err(panicked.to_string())),
                Capability::SlotUsers => self.probe_slot_user().await,
                Capability::ResourceLimits => self.limits.check_enforced(),
                Capability::JobNetwork
                | Capability::JobProcesses
                | Capability::DisposableRoot
                | Capability::Unspecified => Ok(()),
            }
        };
        let outcome = tokio::time::timeout(CHECK_TIMEOUT, check).await;
        let outcome =
            outcome.unwrap_or_else(|_| Err(format!("the check timed out after {CHECK_TIMEOUT:?}")));
        self.record_check(capability, outcome);
    }

    fn record_check(&self, capability: Capability, outcome: Result<(), String>) {
        self.missing.record(capability, outcome);
        self.disk_monitor.set_missing_requirement(self.missing_requirement());
    }

    /// Describes a missing capability without which the agent must accept no jobs.
    fn missing_requirement(&self) -> Option<String> {
        if let Some(why) = self.missing.reason(Capability::SlotUsers) {
            return Some(format!("cannot switch users: {why}"));
        }
        // With private engines, any step may run `docker`. A job that requests the label of an
        // image runs in a container without requesting the label for containers.
        let needs_containers = self.config.containers == ContainersSetting::PrivateEngine
            || !self.config.images.is_empty();
        let why = self.missing.reason(Capability::Containers).filter(|_| needs_containers)?;
        Some(format!("cannot run containers: {why}"))
    }

    /// Runs a shell as the user of the first slot, if slots have their own users.
    async fn probe_slot_user(&self) -> Result<(), String> {
        let Some(user) = self.config.user.slot_user(0) else { return Ok(()) };
        let confinement = Confinement { restrict: true, ..Confinement::default() };
        let supervisor = Supervisor::start(&self.config.program, &[], &confinement);
        let mut supervisor = supervisor.map_err(|error| format_error_chain(&error))?;
        let argv = ["/bin/sh", "-c", ":"].map(str::to_owned).into();
        let command = Command { argv, cwd: "/".into(), user: Some(user), ..Command::default() };
        let mut output = Vec::new();
        let exit = supervisor.run(command, &mut output, &CancellationToken::new()).await;
        let _ = supervisor.stop().await;
        let why = match exit {
            Ok(exit) if exit.succeeded() => return Ok(()),
            Ok(_) => format!("`/bin/sh` failed: {}", String::from_utf8_lossy(&output).trim()),
            Err(error) => format_error_chain(&error),
        };
        Err(format!("user {}: {why}", user.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_are_reported_as_missing_until_their_label_is_announced() {
        let missing = MissingCapabilities::default();
        let reasons = |lacks_label| {
            Vec::from_iter(missing.report(lacks_label).missing.into_iter().map(|it| it.reason))
        };
        missing.record(Capability::Sandbox, Ok(()));
        missing.record(Capability::Containers, Err("no engine".to_owned()));
        assert_eq!(reasons(true), ["no engine"]);
        missing.record(Capability::Containers, Ok(()));
        assert_eq!(reasons(true), [UNANNOUNCED]);
        assert!(reasons(false).is_empty());
    }
}
