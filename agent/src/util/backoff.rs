//! Exponential backoff for requests to the coordinators.

use std::future::Future;
use std::time::Duration;

use steading_base::jittered;
use tokio::time::Instant;

/// Initial delay, in milliseconds.
const WAIT_MS_MIN: u64 = 20;

/// Maximum delay early in an outage, in milliseconds. An election takes 250 to 500 ms, and the
/// backoff should not double that interruption.
const EARLY_WAIT_MS_MAX: u64 = 250;

/// How long the lower maximum delay applies, in milliseconds. This is long enough to cover a
/// repeated election.
const EARLY_PERIOD_MS: u64 = 10_000;

/// Maximum delay later in an outage, in milliseconds. It bounds how long jobs stay frozen after a
/// coordinator returns. One refused connection per second is a negligible load.
const WAIT_MS_MAX: u64 = 1_000;

/// A call that fails after running this long must have reached a coordinator, so the failure starts
/// a new outage. The limit allows for a blob request that makes two connection attempts of five
/// seconds each.
pub(crate) const CONNECTED_AFTER: Duration = Duration::from_secs(15);

/// Interval between warnings about a persistent failure.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long the agent may lack a session before it logs a warning. An election takes less time than
/// this.
pub(crate) const DISCONNECTED_WARN_AFTER: Duration = Duration::from_secs(10);

/// A delay that doubles after each attempt. Jitter keeps the agents of a farm from all reconnecting
/// at the same moment.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    tries: u32,
    /// When the current series of retries started.
    since: Option<Instant>,
}

impl Backoff {
    /// Sleeps until the next attempt is due.
    pub(crate) async fn wait(&mut self) {
        tokio::time::sleep(self.next()).await;
    }

    /// Sleeps until the next attempt is due or `sooner` completes.
    pub(crate) async fn wait_or(&mut self, sooner: impl Future<Output = ()>) {
        tokio::select! {
            () = sooner => (),
            () = self.wait() => (),
        }
    }

    /// Returns to the initial delay. Call this after a success.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    fn next(&mut self) -> Duration {
        let since = *self.since.get_or_insert_with(Instant::now);
        let ms = WAIT_MS_MIN << self.tries;
        let ms = if since.elapsed().as_millis() < u128::from(EARLY_PERIOD_MS) {
            // Stop doubling at the early maximum, so that the delay grows gradually from there once
            // the early period ends.
            if ms < EARLY_WAIT_MS_MAX {
                self.tries += 1;
            }
            ms.min(EARLY_WAIT_MS_MAX)
        } else {
            self.tries = (self.tries + 1).min(8);
            ms.min(WAIT_MS_MAX)
        };
        jittered(Duration::from_millis(ms))
    }
}

/// Runs `attempt` and retries transient failures, until they have lasted for `wait_max` without
/// interruption. Drop the future to give up sooner.
///
/// # Errors
///
/// Returns the first error that is not transient, or the last failure before the timeout.
pub(crate) async fn retry_transient<T, E, F>(
    wait_max: Duration,
    is_transient: impl Fn(&E) -> bool,
    mut attempt: impl FnMut() -> F,
) -> Result<T, E>
where
    E: std::fmt::Display,
    F: Future<Output = Result<T, E>>,
{
    let mut backoff = Backoff::default();
    let mut failing_since = Instant::now();
    let mut said: Option<Instant> = None;
    loop {
        let began = Instant::now();
        let ended = attempt().await;
        if began.elapsed() > CONNECTED_AFTER {
            failing_since = Instant::now();
            backoff.reset();
        }
        match ended {
            Err(error) if is_transient(&error) && failing_since.elapsed() < wait_max => {
                if said.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                    said = Some(Instant::now());
                    tracing::warn!(%error, "request to the coordinator failed; retrying");
                }
                backoff.wait().await;
            }
            ended => return ended,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn delay_starts_short_and_grows_during_an_outage() {
        let mut backoff = Backoff::default();
        let began = Instant::now();
        let mut last = Duration::ZERO;
        let mut tries = 0;
        while began.elapsed() < Duration::from_millis(EARLY_PERIOD_MS) {
            let before = Instant::now();
            backoff.wait().await;
            last = before.elapsed();
            assert!(last <= Duration::from_millis(EARLY_WAIT_MS_MAX + 2), "{last:?}");
            tries += 1;
            assert!(tries > 1 || last <= Duration::from_millis(WAIT_MS_MIN + 2), "{last:?}");
        }
        assert!(last >= Duration::from_millis(EARLY_WAIT_MS_MAX / 2));
        let later: Vec<u128> = (0..10).map(|_| backoff.next().as_millis()).collect();
        assert!(later.iter().all(|&ms| ms <= u128::from(WAIT_MS_MAX)));
        assert!(later[9] >= u128::from(WAIT_MS_MAX / 2));
        backoff.reset();
        assert!(backoff.next().as_millis() <= u128::from(WAIT_MS_MIN));
    }

    #[tokio::test(start_paused = true)]
    async fn transient_failures_are_retried_until_the_timeout() {
        let wait_max = Duration::from_secs(60);
        // Each case: number of failures, whether they are transient, expected number of attempts.
        for (failures, transient, want) in [(0, true, 1), (3, true, 4), (3, false, 1)] {
            let mut tries = 0;
            let ended = retry_transient(
                wait_max,
                |_: &&str| transient,
                || {
                    tries += 1;
                    std::future::ready(if tries > failures { Ok(()) } else { Err("away") })
                },
            );
            assert_eq!(ended.await.is_ok(), want == failures + 1);
            assert_eq!(tries, want);
        }
        let started = Instant::now();
        let never =
            retry_transient(wait_max, |_: &&str| true, || std::future::ready(Err::<(), _>("away")));
        assert!(never.await.is_err());
        assert!((wait_max..wait_max * 2).contains(&started.elapsed()));
    }
}
