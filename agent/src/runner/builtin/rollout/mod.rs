//! `steading/rollout`: observes the deployed release, shifts traffic in steps with checks, and then
//! watches the new release. When in doubt, it rolls back.
//!
//! The coordinators record each phase under the job's lease before the agent executes the phase.
//! The job's next attempt repeats the last recorded phase. The `shift` script sets all traffic
//! weights, so it can safely run twice. Only an automatic rollback starts before its phase is
//! recorded.
//!
//! # Failures
//!
//! - If the agent is lost or shuts down, it shifts no more traffic, and the next attempt continues.
//! - If the leader is lost, the agent repeats its request to record the phase.
//! - If the cluster loses its quorum, the job's processes are frozen and no phase begins. Checks
//!   count probes instead of time, so a job cannot pass a check while frozen.
//! - The `NUMBER` variable grows with each shift and each attempt, so the deployment platform can
//!   reject a delayed call from an earlier attempt.
//! - If the job finishes in the middle of the rollout, the rollout is stuck, because the farm does
//!   not know which release serves traffic.
//! - Each try of a rollback has the same timeout as a shift, because a slow platform is slow in
//!   both directions.

mod plan;
mod told;

use std::time::Duration;

use futures_util::FutureExt as _;
use steading_model::limits::{OUTCOME_MESSAGE_BYTES_MAX, head};
use steading_model::{Conclusion, FailureClass};
use steading_proto::v1;
use steading_proto::v1::promotion_client::PromotionClient;
use steading_proto::v1::rollout::Phase;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::super::end::StepEnd;
use super::super::given::Work;
use super::process::{Start, own};
use super::{Done, With};
use crate::native::deploy::REGISTRY;
use plan::{Plan, Probes, Script, Weights};

/// Timeout for a traffic shift. A probe's timeout is `PROBE_TIMEOUT_MIN` or the probe interval,
/// whichever is longer.
const SHIFT_MAX: Duration = Duration::from_secs(900);
const PROBE_MAX: Duration = Duration::from_secs(10);
const OBSERVE_MAX: Duration = Duration::from_secs(30);

/// Number of attempts for a rollback. Each has the same timeout as a forward shift.
const RETURN_TRIES: u32 = 3;

/// Maximum delay between rollback attempts, and between observations of the live traffic.
const PAUSE: Duration = Duration::from_secs(1);

/// Maximum length in bytes of a handle, the platform's name for a release as printed by the `shift`
/// script.
const HANDLE_BYTES_MAX: usize = 200;

struct Rollout<'p, 's, 'h> {
    work: Work<'p, 's, 'h>,
    with: &'p With,
    plan: Plan,
    orders: v1::RolloutOrders,
    at: v1::Rollout,
    /// Number of phase records sent during this job attempt.
    words: u32,
    shifts: u64,
    probes: Probes,
    /// Cancels the current operation. It follows the step's cancellation until a rollback starts,
    /// and only the agent's stop signal after that.
    cancel: CancellationToken,
}

/// The reason why a rollout cannot continue.
enum Halt {
    Failed(String),
    /// This job attempt must take no further action, not even a rollback.
    Over(Box<StepEnd>),
}

pub(super) async fn run<'p>(work: Work<'p, '_, '_>, with: &'p With) -> Done {
    let (plan, cancel, (orders, at, probes)) =
        (Plan::read(with)?, work.cancel.clone(), Default::default());
    let mut it = Rollout {
        work,
        with,
        plan,
        orders,
        at,
        words: 0,
        shifts: 0,
        probes,
        cancel: cancel.clone(),
    };
    if let Err(halt) = it.go().await {
        return Err(match halt {
            Halt::Over(end) => *end,
            Halt::Failed(why) if cancel.is_cancelled() => StepEnd::new(Conclusion::Cancelled, why),
            Halt::Failed(why) => StepEnd::failure(why),
        });
    }
    let v1::Rollout { new, old, new_handle, .. } = it.at;
    let outputs = [("new", new), ("old", old), ("handle", new_handle)]
        .map(|(name, it)| (name.to_owned(), it));
    Ok(StepEnd { outputs: outputs.into(), ..StepEnd::success() })
}

impl Rollout<'_, '_, '_> {
    async fn go(&mut self) -> Result<(), Halt> {
        self.orders = self.say(Phase::Observing).await?;
        self.at = self.orders.rollout.take().unwrap_or_default();
        let halted = match self.at.phase() {
            // The previous attempt may have been lost while running `finish`.
            phase @ (Phase::Live | Phase::Returned) => return self.end(phase).await,
            Phase::Stopped | Phase::Stuck => return Err(self.verdict()),
            _ if self.orders.rollback => return self.roll_back().await,
            Phase::Returning => Err(Halt::Failed(self.at.why.clone())),
            Phase::Observing | Phase::Shifting | Phase::Checking | Phase::Watching => {
                Box::pin(self.forward()).await
            }
        };
        match halted {
            Ok(()) => self.end(Phase::Live).await,
            Err(Halt::Failed(why)) => Box::pin(self.go_back(&why)).await,
            Err(over) => Err(over),
        }
    }

    async fn forward(&mut self) -> Result<(), Halt> {
        if self.at.phase() == Phase::Observing {
            self.look_first().await?;
        }
        let steps = match &self.at.old {
            old if old.is_empty() => vec![0, 100],
            // The release is already live. Shift and check it again, because its settings may have
            // changed.
            old if *old == self.at.new => vec![100],
            _ => self.plan.steps.clone(),
        };
        for (step, weight) in (0..).zip(&steps).skip((self.at.step as usize).min(steps.len() - 1)) {
            (self.at.step, self.at.weight) = (step, *weight);
            self.unless_cancelled(|it| it.say(Phase::Shifting)).await?;
            self.shift(SHIFT_MAX).await?;
            let (phase, time) = if *weight == 100 {
                (Phase::Watching, self.plan.watch)
            } else {
                (Phase::Checking, self.plan.each)
            };
            self.unless_cancelled(|it| it.say(phase)).await?;
            self.check(time).await?;
        }
        // Verify the traffic again, in case someone reverted it manually in the meantime.
        self.until_it_serves(self.plan.settle).await
    }

    /// Verifies that the live release matches the farm's record and is still available as a
    /// rollback target.
    async fn look_first(&mut self) -> Result<(), Halt> {
        let known = Weights::of([(&self.at.old, 100), ("", 0)]);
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
            (self.at.old, self.at.old_handle) =
                (serves.0.into_keys().next().unwrap_or_default(), String::new());
            return Ok(());
        }
        if self.orders.old_image.is_empty()
            || [&self.at.new, ""].contains(&self.at.old.as_str())
            || !self.plan.returns
        {
            return Ok(());
        }
        let image = format!("{}@{}", self.orders.old_image, self.at.old);
        match self.start(own(&[REGISTRY, "has", &image]), OBSERVE_MAX, true).await {
            Ok(said) if said.trim() == "no" => {
                return Err(Halt::Failed(format!(
                    "the rollback image `{image}` is no longer in the registry; push it again, \
                     or set `returns: false`"
                )));
            }
            // Only warn, because the platform may have registry credentials that the job lacks.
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
        let verb = if self.at.phase() == Phase::Returning { "rolling back" } else { "shifting" };
        self.line(&format!("{verb} traffic: {}", self.wanted()));
        let said = self.script("shift", &script, time, false).await?;
        let handle = said
            .lines()
            .map(str::trim)
            .rfind(|it| !it.is_empty())
            .filter(|_| self.at.phase() == Phase::Shifting);
        if let Some(handle) = handle
            .filter(|it| it.len() <= HANDLE_BYTES_MAX && !self.work.state.secrets.occur_in(it))
        {
            handle.clone_into(&mut self.at.new_handle);
        }
        self.until_it_serves(self.plan.settle.min(time.saturating_sub(began.elapsed()))).await
    }

    async fn until_it_serves(&mut self, time: Duration) -> Result<(), Halt> {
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
                Err(halt) if is_last || matches!(halt, Halt::Over(_)) => return Err(halt),
                Ok(_) | Err(_) => self.rest(Instant::now() + PAUSE.min(self.plan.every)).await?,
            }
        }
    }

    /// Runs `check` probes for the duration `time`. Succeeds only after a passing probe.
    async fn check(&mut self, time: Duration) -> Result<(), Halt> {
        let (Some(script), every) = (self.plan.check.clone(), self.plan.every) else {
            return self.rest(Instant::now() + time).await;
        };
        let count = time.as_millis().div_ceil(every.as_millis()) + 1;
        self.line(&format!("{} the release with {count} probe(s)", self.word()));
        for probe in 1.. {
            let next = Instant::now() + every;
            let failure = match self.script("check", &script, PROBE_MAX.max(every), true).await {
                Err(Halt::Failed(why)) if !self.cancel.is_cancelled() => Some(why),
                other => other.map(|_| None)?,
            };
            failure.iter().for_each(|why| self.line(&format!("probe {probe} failed: {why}")));
            if let Some(why) = self.probes.note(failure.is_some()) {
                return Err(Halt::Failed(format!("{why} at {}% of traffic", self.at.weight)));
            }
            if probe >= count && failure.is_none() {
                break;
            }
            self.rest(next).await?;
        }
        Ok(())
    }

    async fn go_back(&mut self, why: &str) -> Result<(), Halt> {
        self.at.why =
            head(&self.work.state.secrets.mask(why), OUTCOME_MESSAGE_BYTES_MAX).to_owned();
        if self.at.phase() == Phase::Observing || self.at.old == self.at.new {
            return self.end(Phase::Stopped).await;
        }
        if !self.plan.returns {
            self.at.why.push_str("; not rolled back because `returns: false` is set");
            return self.end(Phase::Stuck).await;
        }
        self.at.weight = 0;
        let said = self.say(Phase::Returning);
        let (said, is_back) = tokio::join!(said, self.insist());
        said?;
        self.end(if is_back? { Phase::Returned } else { Phase::Stuck }).await
    }

    /// Performs a requested rollback: shifts all traffic at once, regardless of the live release
    /// and of cancellation.
    async fn roll_back(&mut self) -> Result<(), Halt> {
        self.at.weight = 100;
        self.say(Phase::Shifting).await?;
        let is_back = Box::pin(self.insist()).await?;
        self.end(if is_back { Phase::Live } else { Phase::Stuck }).await
    }

    /// Performs the current shift with retries, ignoring cancellation. Returns true if the shift
    /// succeeded.
    async fn insist(&mut self) -> Result<bool, Halt> {
        self.cancel = self.work.state.stop.child_token();
        for tries in 1..=RETURN_TRIES {
            let Err(halt) = self.shift(SHIFT_MAX).await else { return Ok(true) };
            let Halt::Failed(why) = halt else { return Err(halt) };
            self.line(&format!("attempt {tries} of {RETURN_TRIES} failed: {why}"));
            if tries < RETURN_TRIES {
                self.rest(Instant::now() + PAUSE.min(self.plan.every)).await?;
            } else {
                let why = self.work.state.secrets.mask(&why);
                self.at.why = format!(
                    "{}; the rollback failed: {}",
                    self.at.why,
                    head(&why, OUTCOME_MESSAGE_BYTES_MAX)
                )
                .trim_start_matches("; ")
                .to_owned();
            }
        }
        self.shifts += 1;
        self.at.by_hand = self.by_hand();
        Ok(false)
    }

    async fn end(&mut self, phase: Phase) -> Result<(), Halt> {
        self.say(phase).await?;
        if let Some(script) = self.plan.finish.clone().filter(|_| {
            matches!(phase, Phase::Live | Phase::Returned) && self.at.old != self.at.new
        }) && let Err(Halt::Failed(why)) = self.script("finish", &script, SHIFT_MAX, false).await
        {
            self.work.output.warning(&why);
        }
        if phase != Phase::Live {
            return Err(self.verdict());
        }
        self.line(&format!("{} is live in {}", self.at.new, self.orders.environment));
        Ok(())
    }

    fn verdict(&mut self) -> Halt {
        if self.at.phase() == Phase::Stuck {
            let v1::Rollout { by_hand, request, .. } = self.at.clone();
            (!by_hand.is_empty())
                .then(|| self.line(&format!("to shift traffic manually, run: {by_hand}")));
            self.line(&format!(
                "then record which release is live: run \
                 `stead environment settle request-{request} --serves old` (or `--serves new`) \
                 with this run's `--project`"
            ));
        }
        let outcome = match self.at.phase() {
            Phase::Returned => "rolled back".to_owned(),
            _ => self.word(),
        };
        Halt::Failed(format!("{outcome}: {}", self.at.why))
    }

    /// Enters `phase`. The returned future resolves once the coordinator has recorded the phase,
    /// and does not borrow `self`.
    fn say(
        &mut self,
        phase: Phase,
    ) -> impl Future<Output = Result<v1::RolloutOrders, Halt>> + use<> {
        self.at.set_phase(phase);
        let (lease, rollout) = (Some(self.work.host.lease), Some(self.at.clone()));
        let request = v1::RecordPhaseRequest {
            lease,
            count: self.words,
            rollout,
            one_way: !self.plan.returns,
        };
        let (agents, stop) = (self.work.host.agents.clone(), self.work.state.stop.clone());
        self.words += 1;
        Box::pin(async move {
            let call = agents.call(&request, async |_, it| {
                PromotionClient::new(agents.cluster().clone()).record_phase(it).await
            });
            let said = stop.run_until_cancelled(call).await.ok_or_else(left)?;
            said.map_err(|status| {
                Halt::Over(Box::new(StepEnd::failure(format!(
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

    async fn rest(&mut self, until: Instant) -> Result<(), Halt> {
        self.unless_cancelled(|_| tokio::time::sleep_until(until).map(Ok)).await
    }

    fn cancelled(&self) -> Halt {
        if self.work.state.stop.is_cancelled() {
            left()
        } else {
            Halt::Failed("the rollout was cancelled or timed out".to_owned())
        }
    }

    /// Returns the current traffic weights, or `None` if the rollout has no `observe` script.
    async fn observe(&mut self) -> Result<Option<Weights>, Halt> {
        let Some(script) = self.plan.observe.clone() else { return Ok(None) };
        let said = self.script("observe", &script, OBSERVE_MAX, true).await?;
        // Do not mask digests, in which a short secret can occur by chance.
        let is_digest = |it: &str| {
            it.strip_prefix("sha256:")
                .is_some_and(|it| it.len() == 64 && it.bytes().all(|it| it.is_ascii_hexdigit()))
        };
        let masked = |(name, it): (String, u32)| {
            (if is_digest(&name) { name } else { self.work.state.secrets.mask(&name) }, it)
        };
        Weights::read(&said)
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
            Script::Line(line) => self.work.shell(line),
            Script::Ready(program, verb) => own(&[program, verb]),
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
        match Box::pin(self.work.run(Start { argv, env, timeout, is_quiet, cancel: &cancel })).await
        {
            Ok(said) => Ok(said),
            Err(end) if end.lost => Err(Halt::Over(Box::new(end))),
            Err(_) if cancel.is_cancelled() => Err(self.cancelled()),
            Err(end) => Err(Halt::Failed(end.message)),
        }
    }

    fn wanted(&self) -> Weights {
        Weights::of([(&self.at.new, self.at.weight), (&self.at.old, 100 - self.at.weight.min(100))])
    }

    fn word(&self) -> String {
        self.at.phase().as_str_name().trim_start_matches("PHASE_").to_lowercase()
    }

    fn line(&mut self, text: &str) {
        self.work.output.line(&format!("[rollout] {text}"));
    }
}

/// The halt for an agent that is shutting down or has lost the lease.
fn left() -> Halt {
    let class = Some(FailureClass::AgentLost);
    Halt::Over(Box::new(StepEnd {
        class,
        ..StepEnd::new(Conclusion::Cancelled, "another attempt will continue the rollout")
    }))
}
