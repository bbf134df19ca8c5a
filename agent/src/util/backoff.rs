//! Retries of requests to the coordinators.

use std::time::Duration;

use steading_base::Backoff;
use tokio::time::Instant;

/// The delays between requests to the coordinators.
///
/// An election takes 250 to 500 ms, and the delay should not double that interruption. It therefore
/// stays at 250 ms for long enough to cover a repeated election. The later maximum bounds how long
/// jobs stay frozen after a coordinator returns. One refused connection per second is a negligible
/// load.
pub(crate) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(1))
    .with_early_max(Duration::from_millis(250), Duration::from_secs(10));

/// A call that ran this long before failing must have reached a coordinator, so its failure resets
/// the backoff and the retry time limit. The value exceeds a blob request's two connection attempts
/// of five seconds each.
pub(crate) const CONNECTED_AFTER: Duration = Duration::from_secs(15);

/// Interval between warnings about a persistent failure.
pub(crate) const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long the agent may lack a session before it logs a warning. An election takes less time than
/// this.
pub(crate) const DISCONNECTED_WARN_AFTER: Duration = Duration::from_secs(10);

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
    let mut backoff = BACKOFF;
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
        let mut backoff = BACKOFF;
        let began = Instant::now();
        let mut last = Duration::ZERO;
        let mut tries = 0;
        while began.elapsed() < Duration::from_secs(10) {
            let before = Instant::now();
            backoff.wait().await;
            last = before.elapsed();
            assert!(last <= Duration::from_millis(252), "{last:?}");
            tries += 1;
            assert!(tries > 1 || last <= Duration::from_millis(22), "{last:?}");
        }
        assert!(last >= Duration::from_millis(125));
        let later: Vec<u128> = (0..10).map(|_| backoff.next_delay().as_millis()).collect();
        assert!(later.iter().all(|&ms| ms <= 1_000));
        assert!(later[9] >= 500);
        backoff.reset();
        assert!(backoff.next_delay().as_millis() <= 20);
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
