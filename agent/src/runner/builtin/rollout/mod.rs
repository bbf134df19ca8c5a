//! The `steading/rollout` action. It finds out which release is live, shifts traffic to the new
//! release in stages, and runs health checks (*probes*) during and after the shifts. When in doubt,
//! it rolls back.
//!
//! The coordinators record each phase of the rollout under the job's lease before the agent
//! executes the phase. The job's next attempt repeats the last recorded phase. The `shift` script
//! sets all traffic weights, so it can safely run twice. Only an automatic rollback starts before
//! its phase is recorded.
//!
//! # Failures
//!
//! - If the agent is lost or shuts down, it shifts no more traffic, and the next attempt continues.
//! - If the leader is lost, the agent repeats its request to record the phase.
//! - If the cluster loses its quorum, the job's processes are frozen and no phase begins. Checks
//!   count probes instead of time, so a job cannot pass a check while frozen.
//! - The script's `NUMBER` variable grows with each shift and each attempt, so the deployment
//!   platform can reject a delayed call from an earlier attempt.
//! - If the job finishes in the middle of the rollout, the rollout is stuck, because the farm does
//!   not know which release serves traffic.
//! - Each try of a rollback has the same timeout as a shift, because a slow platform is slow in
//!   both directions.

mod plan;

use std::time::Duration;

use futures_util::FutureExt as _;
use steading_model::limits::{OUTCOME_MESSAGE_BYTES_MAX, truncate_utf8};
use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;
use steading_proto::v1::rollout::Phase;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::helper_process::{HelperProcess, self_command};
use super::{Done, With, input};
use crate::native_actions::deploy::{self, REGISTRY};
use crate::runner::outcome::StepEnd;
use crate::runner::step_context::StepContext;
use plan::{Plan, Probes, Script, Weights};

/// Timeout for a traffic shift. A probe's timeout is `PROBE_TIMEOUT_MIN` or the probe interval,
/// whichever is longer.
const SHIFT_TIMEOUT: Duration = Duration::from_secs(900);
const PROBE_TIMEOUT_MIN: Duration = Duration::from_secs(10);
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of attempts for a rollback. Each has the same timeout as a forward shift.
const ROLLBACK_TRIES: u32 = 3;

/// Maximum delay between rollback attempts, and between observations of the live traffic.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum length in bytes of a handle, the platform's name for a release as printed by the `shift`
/// script.
const HANDLE_BYTES_MAX: usize = 200;

struct Rollout<'p, 's, 'h> {
    work: StepContext<'p, 's, 'h>,
    with: &'p With,
    plan: Plan,
    orders: v1::RolloutOrders,
    progress: v1::Rollout,
    /// Number of phase records sent during this job attempt.
    records_sent: u32,
    shifts: u64,
    probes: Probes,
    /// Cancels the current operation. Before a rollback, cancelling the step triggers it. Once a
    /// rollback has started, only the agent's stop signal does.
    cancel: CancellationToken,
}

/// The reason why a rollout cannot continue.
enum Halt {
    Failed(String),
    /// This job attempt must take no further action, not even a rollback.
    Aborted(Box<StepEnd>),
}

pub(super) async fn run<'p>(work: StepContext<'p, '_, '_>, with: &'p With) -> Done {
    let (plan, cancel, (orders, at, probes)) =
        (Plan::read(with)?, work.cancel.clone(), Default::default());
    let mut it = Rollout {
        work,
        with,
        plan,
        orders,
        progress: at,
        records_sent: 0,
        shifts: 0,
        probes,
        cancel: cancel.clone(),
    };
    if let Err(halt) = it.execute().await {
        return Err(match halt {
            Halt::Aborted(end) => *end,
            Halt::Failed(why) if cancel.is_cancelled() => StepEnd::new(Conclusion::Cancelled, why),
            Halt::Failed(why) => StepEnd::failure(why),
        });
    }
    let v1::Rollout { new, old, new_handle, .. } = it.progress;
    let outputs = [("new", new), ("old", old), ("handle", new_handle)]
        .map(|(name, it)| (name.to_owned(), it));
    Ok(StepEnd { outputs: outputs.into(), ..StepEnd::success() })
}

impl Rollout<'_, '_, '_> {
    async fn execute(&mut self) -> Result<(), Halt> {
        self.orders = self.record_phase(Phase::Observing).await?;
        self.progress = self.orders.rollout.take().unwrap_or_default();
        let halted = match self.progress.phase() {
            // The previous attempt may have been lost while running `finish`.
            phase @ (Phase::Live | Phase::Returned) => return self.end(phase).await,
            Phase::Stopped | Phase::Stuck => return Err(self.final_failure()),
            _ if self.orders.rollback => return self.run_requested_rollback().await,
            Phase::Returning => Err(Halt::Failed(self.progress.why.clone())),
            Phase::Observing | Phase::Shifting | Phase::Checking | Phase::Watching => {
                Box::pin(self.forward()).await
            }
        };
        match halted {
            Ok(()) => self.end(Phase::Live).await,
            Err(Halt::Failed(why)) => Box::pin(self.recover_from_failure(&why)).await,
            Err(over) => Err(over),
        }
    }

    async fn forward(&mut self) -> Result<(), Halt> {
        if self.progress.phase() == Phase::Observing {
            self.verify_initial_state().await?;
        }
        let steps = match &self.progress.old {
            old if old.is_empty() => vec![0, 100],
            // The release is already live. Shift and check it again, because its settings may have
            // changed.
            old if *old == self.progress.new => vec![100],
            _ => self.plan.steps.clone(),
        };
        for (step, weight) in
            (0..).zip(&steps).skip((self.progress.step as usize).min(steps.len() - 1))
        {
            (self.progress.step, self.progress.weight) = (step, *weight);
            self.unless_cancelled(|it| it.record_phase(Phase::Shifting)).await?;
            self.shift(SHIFT_TIMEOUT).await?;
            let (phase, time) = if *weight == 100 {
                (Phase::Watching, self.plan.watch)
            } else {
                (Phase::Checking, self.plan.each)
            };
            self.unless_cancelled(|it| it.record_phase(phase)).await?;
            self.check(time).await?;
        }
        // Verify the traffic again, in case someone reverted it manually in the meantime.
        self.wait_for_traffic(self.plan.settle).await
    }

    /// Verifies that the live release matches the farm's record and is still available as a
    /// rollback target.
    async fn verify_initial_state(&mut self) -> Result<(), Halt> {
        let known = Weights::of([(&self.progress.old, 100), ("", 0)]);
        if let Some(serves) = self.observe().await?.filter(|it| *it != known) {
            if !self.plan.adopt || serves.0.len() > 1 {
                let hint = if serves.0.len() > 1 {
                    "send all traffic to a single release first"
                } else {
                    "set `adopt: true` to use the live release as the rollback target"
                };
                return Err(Halt::Failed(format!(
                    "the observed traffic ({serves}) differs from the farm's record ({known}); \
                     {hint}"
                )));
            }
            self.line(&format!("adopted as the rollback target: {serves}"));
            (self.progress.old, self.progress.old_handle) =
                (serves.0.into_keys().next().unwrap_or_default(), String::new());
            return Ok(());
        }
        if self.orders.old_image.is_empty()
            || [&self.progress.new, ""].contains(&self.progress.old.as_str())
            || !self.plan.rolls_back
        {
            return Ok(());
        }
        let image = format!("{}@{}", self.orders.old_image, self.progress.old);
        match self.start(self_command(&[REGISTRY, "has", &image]), OBSERVE_TIMEOUT, true).await {
            Ok(response) if response.trim() == "no" => {
                return Err(Halt::Failed(format!(
                    "the rollback image `{image}` is no longer in the registry; push it again, \
                     or set `returns: false`"
                )));
            }
            // Only warn if the job cannot query the registry. The deployment platform may have
            // registry credentials that the job lacks.
            Err(Halt::Failed(_)) if !self.cancel.is_cancelled() => {
                self.work.output.warning(&format!(
                    "cannot verify that the rollback image `{image}` is still in the registry"
                ));
            }
            other => drop(other?),
        }
        Ok(())
    }

    async fn shift(&mut self, time: Duration) -> Result<(), Halt> {
        let (began, script) = (Instant::now(), self.plan.shift.clone());
        self.shifts += 1;
        let verb =
            if self.progress.phase() == Phase::Returning { "rolling back" } else { "shifting" };
        self.line(&format!("{verb} traffic: {}", self.wanted()));
        let response = self.script("shift", &script, time, false).await?;
        let handle = response
            .lines()
            .map(str::trim)
            .rfind(|it| !it.is_empty())
            .filter(|_| self.progress.phase() == Phase::Shifting);
        if let Some(handle) = handle
            .filter(|it| it.len() <= HANDLE_BYTES_MAX && !self.work.state.secrets.occur_in(it))
        {
            handle.clone_into(&mut self.progress.new_handle);
        }
        self.wait_for_traffic(self.plan.settle.min(time.saturating_sub(began.elapsed()))).await
    }

    async fn wait_for_traffic(&mut self, time: Duration) -> Result<(), Halt> {
        let (until, wanted) = (Instant::now() + time, self.wanted());
        // Always observe once more after the deadline, which may have passed while the job was
        // frozen.
        loop {
            let is_last = Instant::now() >= until;
            match self.observe().await {
                Ok(serves) if serves.as_ref().is_none_or(|it| *it == wanted) => return Ok(()),
                Ok(Some(serves)) if is_last => {
                    return Err(Halt::Failed(format!(
                        "the observed traffic ({serves}) differs from the requested traffic \
                         ({wanted})"
                    )));
                }
                Err(halt) if is_last || matches!(halt, Halt::Aborted(_)) => return Err(halt),
                Ok(_) | Err(_) => {
                    self.sleep_until(Instant::now() + POLL_INTERVAL.min(self.plan.every)).await?
                }
            }
        }
    }

    /// Runs `check` probes for the duration `time`. Succeeds only after a passing probe.
    async fn check(&mut self, time: Duration) -> Result<(), Halt> {
        let (Some(script), every) = (self.plan.check.clone(), self.plan.every) else {
            return self.sleep_until(Instant::now() + time).await;
        };
        let count = time.as_millis().div_ceil(every.as_millis()) + 1;
        self.line(&format!("{} the release with {count} probe(s)", self.phase_name()));
        for probe in 1.. {
            let next = Instant::now() + every;
            let failure =
                match self.script("check", &script, PROBE_TIMEOUT_MIN.max(every), true).await {
                    Err(Halt::Failed(why)) if !self.cancel.is_cancelled() => Some(why),
                    other => other.map(|_| None)?,
                };
            failure.iter().for_each(|why| self.line(&format!("probe {probe} failed: {why}")));
            if let Some(why) = self.probes.record(failure.is_some()) {
                return Err(Halt::Failed(format!("{why} at {}% of traffic", self.progress.weight)));
            }
            if probe >= count && failure.is_none() {
                break;
            }
            self.sleep_until(next).await?;
        }
        Ok(())
    }

    async fn recover_from_failure(&mut self, why: &str) -> Result<(), Halt> {
        self.progress.why =
            truncate_utf8(&self.work.state.secrets.mask(why), OUTCOME_MESSAGE_BYTES_MAX).to_owned();
        if self.progress.phase() == Phase::Observing || self.progress.old == self.progress.new {
            return self.end(Phase::Stopped).await;
        }
        if !self.plan.rolls_back {
            self.progress.why.push_str("; not rolled back because `returns: false` is set");
            return self.end(Phase::Stuck).await;
        }
        self.progress.weight = 0;
        let response = self.record_phase(Phase::Returning);
        let (response, is_back) = tokio::join!(response, self.shift_with_retries());
        response?;
        self.end(if is_back? { Phase::Returned } else { Phase::Stuck }).await
    }

    /// Performs a requested rollback: shifts all traffic at once, regardless of the live release
    /// and of cancellation.
    async fn run_requested_rollback(&mut self) -> Result<(), Halt> {
        self.progress.weight = 100;
        self.record_phase(Phase::Shifting).await?;
        let is_back = Box::pin(self.shift_with_retries()).await?;
        self.end(if is_back { Phase::Live } else { Phase::Stuck }).await
    }

    /// Performs the current shift with retries, ignoring cancellation. Returns true if the shift
    /// succeeded.
    async fn shift_with_retries(&mut self) -> Result<bool, Halt> {
        self.cancel = self.work.state.stop.child_token();
        for tries in 1..=ROLLBACK_TRIES {
            let Err(halt) = self.shift(SHIFT_TIMEOUT).await else { return Ok(true) };
            let Halt::Failed(why) = halt else { return Err(halt) };
            self.line(&format!("attempt {tries} of {ROLLBACK_TRIES} failed: {why}"));
            if tries < ROLLBACK_TRIES {
                self.sleep_until(Instant::now() + POLL_INTERVAL.min(self.plan.every)).await?;
            } else {
                let why = self.work.state.secrets.mask(&why);
                self.progress.why = format!(
                    "{}; the rollback failed: {}",
                    self.progress.why,
                    truncate_utf8(&why, OUTCOME_MESSAGE_BYTES_MAX)
                )
                .trim_start_matches("; ")
                .to_owned();
            }
        }
        self.shifts += 1;
        self.progress.by_hand = self.manual_shift_command();
        Ok(false)
    }

    async fn end(&mut self, phase: Phase) -> Result<(), Halt> {
        self.record_phase(phase).await?;
        if let Some(script) = self.plan.finish.clone().filter(|_| {
            matches!(phase, Phase::Live | Phase::Returned) && self.progress.old != self.progress.new
        }) && let Err(Halt::Failed(why)) =
            self.script("finish", &script, SHIFT_TIMEOUT, false).await
        {
            self.work.output.warning(&why);
        }
        if phase != Phase::Live {
            return Err(self.final_failure());
        }
        self.line(&format!("{} is live in {}", self.progress.new, self.orders.environment));
        Ok(())
    }

    fn final_failure(&mut self) -> Halt {
        if self.progress.phase() == Phase::Stuck {
            let v1::Rollout { by_hand, request, .. } = self.progress.clone();
            (!by_hand.is_empty())
                .then(|| self.line(&format!("to shift traffic manually, run: {by_hand}")));
            self.line(&format!(
                "then record which release is live: run \
                 `stead environment settle request-{request} --serves old` (or `--serves new`) \
                 with this run's `--project`"
            ));
        }
        let outcome = match self.progress.phase() {
            Phase::Returned => "rolled back".to_owned(),
            _ => self.phase_name(),
        };
        Halt::Failed(format!("{outcome}: {}", self.progress.why))
    }

    /// Enters `phase`. The returned future resolves once the coordinator has recorded the phase,
    /// and does not borrow `self`.
    fn record_phase(
        &mut self,
        phase: Phase,
    ) -> impl Future<Output = Result<v1::RolloutOrders, Halt>> + use<> {
        self.progress.set_phase(phase);
        let (lease, rollout) = (Some(self.work.host.lease), Some(self.progress.clone()));
        let request = v1::RecordPhaseRequest {
            lease,
            count: self.records_sent,
            rollout,
            one_way: !self.plan.rolls_back,
        };
        let (agents, stop) = (self.work.host.agents.clone(), self.work.state.stop.clone());
        self.records_sent += 1;
        Box::pin(async move {
            let call = agents.call(&request, async |_, it| {
                PromotionClient::new(agents.cluster().clone()).record_phase(it).await
            });
            let response = stop.run_until_cancelled(call).await.ok_or_else(agent_stopped)?;
            response.map_err(|status| {
                Halt::Aborted(Box::new(StepEnd::failure(format!(
                    "steading/rollout: {}",
                    status.message()
                ))))
            })
        })
    }

    async fn unless_cancelled<T, F: Future<Output = Result<T, Halt>>>(
        &mut self,
        work: impl FnOnce(&mut Self) -> F,
    ) -> Result<T, Halt> {
        let work = work(self);
        self.cancel.clone().run_until_cancelled(work).await.unwrap_or_else(|| Err(self.cancelled()))
    }

    async fn sleep_until(&mut self, until: Instant) -> Result<(), Halt> {
        self.unless_cancelled(|_| tokio::time::sleep_until(until).map(Ok)).await
    }

    fn cancelled(&self) -> Halt {
        if self.work.state.stop.is_cancelled() {
            agent_stopped()
        } else {
            Halt::Failed("the rollout was cancelled or timed out".to_owned())
        }
    }

    /// Returns the current traffic weights, or `None` if the rollout has no `observe` script.
    async fn observe(&mut self) -> Result<Option<Weights>, Halt> {
        let Some(script) = self.plan.observe.clone() else { return Ok(None) };
        let response = self.script("observe", &script, OBSERVE_TIMEOUT, true).await?;
        // Leave digests unmasked. A short secret can occur in a digest by chance, and masking would
        // corrupt the digest.
        let is_digest = |it: &str| {
            it.strip_prefix("sha256:")
                .is_some_and(|it| it.len() == 64 && it.bytes().all(|it| it.is_ascii_hexdigit()))
        };
        let masked = |(name, it): (String, u32)| {
            (if is_digest(&name) { name } else { self.work.state.secrets.mask(&name) }, it)
        };
        Weights::read(&response)
            .map(|it| Some(Weights(it.0.into_iter().map(masked).collect())))
            .map_err(|why| Halt::Failed(format!("`observe`: {why}")))
    }

    async fn script(
        &mut self,
        name: &str,
        script: &Script,
        time: Duration,
        is_quiet: bool,
    ) -> Result<String, Halt> {
        let argv = match script {
            Script::Shell(line) => self.work.shell(line),
            Script::BuiltIn(program, verb) => self_command(&[program, verb]),
        };
        match self.start(argv, time, is_quiet).await {
            Err(Halt::Failed(why)) if !self.cancel.is_cancelled() => {
                Err(Halt::Failed(format!("`{name}`: {why}")))
            }
            other => other,
        }
    }

    async fn start(
        &mut self,
        argv: Vec<String>,
        timeout: Duration,
        is_quiet: bool,
    ) -> Result<String, Halt> {
        if self.cancel.is_cancelled() {
            return Err(self.cancelled());
        }
        let (env, cancel) = (self.variables(), self.cancel.clone());
        match Box::pin(self.work.run(HelperProcess {
            argv,
            env,
            timeout,
            is_quiet,
            cancel: &cancel,
        }))
        .await
        {
            Ok(response) => Ok(response),
            Err(end) if end.lost => Err(Halt::Aborted(Box::new(end))),
            Err(_) if cancel.is_cancelled() => Err(self.cancelled()),
            Err(end) => Err(Halt::Failed(end.message)),
        }
    }

    fn wanted(&self) -> Weights {
        Weights::of([
            (&self.progress.new, self.progress.weight),
            (&self.progress.old, 100 - self.progress.weight.min(100)),
        ])
    }

    fn phase_name(&self) -> String {
        self.progress.phase().as_str_name().trim_start_matches("PHASE_").to_lowercase()
    }

    fn line(&mut self, text: &str) {
        self.work.output.line(&format!("[rollout] {text}"));
    }
}

/// Returns the [`Halt`] for an agent that is shutting down or has lost the lease.
fn agent_stopped() -> Halt {
    let class = Some(FailureClass::AgentLost);
    Halt::Aborted(Box::new(StepEnd {
        class,
        ..StepEnd::new(Conclusion::Cancelled, "another attempt will continue the rollout")
    }))
}

/// The `NUMBER` variable is the lease epoch times this constant, plus the number of shifts in this
/// attempt.
const SHIFTS_MAX: u64 = 1_000;

/// Maximum length in bytes of the command shown for a manual traffic shift.
const MANUAL_COMMAND_BYTES_MAX: usize = 2 << 10;

impl Rollout<'_, '_, '_> {
    fn variables(&self) -> Vec<(String, String)> {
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
    fn manual_shift_command(&self) -> String {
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
