//! Converts gRPC errors into messages for the user, and decides which requests are retried and for
//! how long.

use std::io::ErrorKind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use steading_base::causes;
use steading_proto::leader::{is_broken, leader_of};
use steading_proto::tls;
use tonic::{Code, Status};

use crate::exit::Failure;
use crate::out::tell_line;
use crate::text::{clean, duration};

/// How long a client with an active run waits for an unreachable farm. Agents keep jobs frozen for
/// the same time (`FROZEN_MS_MAX`), so a shorter timeout would abandon a run that the farm can
/// still finish.
pub const AWAY_MAX: Duration = Duration::from_secs(600);

/// How long a client waits for an unreachable `stead run` process. The timeout is short because
/// that process never restarts.
pub const LOCAL_AWAY_MAX: Duration = Duration::from_secs(2);

/// How long a client waits for a coordinator's first response. The timeout outlasts a coordinator
/// restart, but still reports a mistyped address soon.
pub const FIRST_ANSWER_MAX: Duration = Duration::from_secs(20);

/// Retries print no message for this long, plus one backoff delay. A leader election takes less
/// time.
const SILENT_MAX: Duration = Duration::from_secs(2);

/// The longest retry timeout that a "still trying" message has announced, in milliseconds, or 0 if
/// a request has succeeded since. The value is global because each followed log retries
/// independently.
static SAID_MS: AtomicU64 = AtomicU64::new(0);

/// A stream must last longer than this to count as a success. A replica without a leader keeps each
/// stream open for two seconds before it returns an error.
const SERVED_ALONE_MAX: Duration = Duration::from_secs(5);

/// Initial and maximum delay between retries.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// Whether a retry may succeed: the connection broke, or the farm temporarily has no leader or no
/// capacity.
pub fn is_transient(status: &Status) -> bool {
    match status.code() {
        _ if is_hopeless(status) => false,
        Code::Unavailable | Code::ResourceExhausted | Code::Aborted => true,
        Code::Unknown | Code::Cancelled | Code::Internal => is_broken(status),
        _ => false,
    }
}

/// Whether retrying cannot help, because the coordinator belongs to another farm or the user may
/// not open its socket.
pub fn is_hopeless(status: &Status) -> bool {
    tls::is_stranger(status) || is_forbidden(status)
}

/// Whether the operating system denied access to the coordinator's socket.
fn is_forbidden(status: &Status) -> bool {
    of_system(status) == Some(ErrorKind::PermissionDenied)
}

/// Whether the last connection attempt was refused or found no socket file.
pub fn nobody_listens(status: &Status) -> bool {
    matches!(of_system(status), Some(ErrorKind::ConnectionRefused | ErrorKind::NotFound))
}

fn of_system(status: &Status) -> Option<ErrorKind> {
    causes(status).find_map(|cause| cause.downcast_ref().map(std::io::Error::kind))
}

/// Converts a gRPC error into a message with a hint. `what` completes the phrase "cannot …".
pub fn failure(what: &str, status: Status) -> Failure {
    let message = status.message();
    match status.code() {
        _ if tls::is_stranger(&status) => Failure::usage(format!(
            "cannot {what}: the coordinator presented the certificate of a different farm\n  \
             hint: if the farm was re-created with `stead restore` or `stead recover`, ask an \
             admin for a join token and run `stead login` again; otherwise see \
             ops/runbooks/two-farms.md"
        )),
        _ if tls::is_untimely(&status) => Failure::Farm(anyhow::anyhow!(
            "cannot {what}: {message}\n  hint: compare this machine's clock with the coordinator's"
        )),
        _ if is_forbidden(&status) => Failure::usage(format!(
            "cannot {what}: {message}\n  \
             hint: only the coordinator's user and group can use the socket; switch to that user \
             or join that group, or run `stead login` with a join token if the coordinator also \
             listens on https://"
        )),
        Code::InvalidArgument | Code::NotFound | Code::AlreadyExists | Code::OutOfRange => {
            Failure::usage(message)
        }
        _ if tls::says_expired(&status) => {
            Failure::usage(format!("cannot {what}: {}", message.replacen(": ", "\n  hint: ", 1)))
        }
        Code::Unauthenticated | Code::PermissionDenied => {
            Failure::usage(format!("cannot {what}: {message}"))
        }
        Code::Unimplemented if message.is_empty() => Failure::Farm(anyhow::anyhow!(
            "cannot {what}: the coordinator does not support this request; it runs an older \
             version, or belongs to a local `stead run` instead of a farm"
        )),
        // The client has already tried the leader that the replica named.
        Code::Unavailable if leader_of(&status).is_some() => Failure::Farm(anyhow::anyhow!(
            "cannot {what}: the leader `{}` is not responding, and no new leader has been \
             elected\n  \
             hint: see ops/runbooks/no-leader.md",
            clean(leader_of(&status).unwrap_or_default())
        )),
        // A status without a source error came from the coordinator. Only transport errors have a
        // source.
        Code::Unavailable | Code::Cancelled if std::error::Error::source(&status).is_none() => {
            Failure::Farm(anyhow::anyhow!("cannot {what}: {message}"))
        }
        Code::Unavailable | Code::Cancelled => Failure::Farm(anyhow::anyhow!(
            "cannot {what}: the coordinator is not responding: {message}\n  \
             hint: check that the coordinator is running and that its address is correct; the \
             address comes from --coordinator, STEADING_COORDINATOR or the context file"
        )),
        // Report the root cause, because tonic's own message is only "transport error".
        Code::Unknown | Code::Internal if is_broken(&status) => {
            let cause =
                causes(&status).skip(1).last().map_or(message.to_owned(), |it| it.to_string());
            Failure::Farm(anyhow::anyhow!(
                "cannot {what}: lost the connection to the coordinator: {cause}\n  \
                 hint: check that the coordinator is running, and that any proxy or firewall in \
                 between allows gRPC"
            ))
        }
        Code::FailedPrecondition => Failure::Farm(anyhow::anyhow!("cannot {what}: {message}")),
        code => Failure::Farm(anyhow::anyhow!("cannot {what}: {message} ({code:?})")),
    }
}

/// Like [`rpc_failure`], but treats `FailedPrecondition` as a usage error.
pub fn refusal(what: &str, status: Status) -> Failure {
    match status.code() {
        Code::FailedPrecondition => Failure::usage(status.message()),
        _ => failure(what, status),
    }
}

/// Like [`rpc_failure`], for a change that is not safe to retry. If only the response may have been
/// lost, the hint suggests running `check_command` to see whether the change was applied.
pub fn in_doubt(what: &str, status: Status, look: &str) -> Failure {
    let was_sent = !causes(&status).any(|cause| cause.is::<tonic::ConnectError>());
    if !was_sent || !is_transient(&status) {
        return failure(what, status);
    }
    anyhow::anyhow!(
        "{}\n  hint: the change may have been applied anyway; check with `{look}`",
        failure(what, status)
    )
    .into()
}

/// Whether [`Backoff::wait_after`] has printed a message about the current outage.
pub fn has_said_why() -> bool {
    SAID_MS.load(Ordering::Relaxed) > 0
}

/// Exponential backoff. Jitter keeps the clients of a failed coordinator from all reconnecting at
/// the same moment.
#[derive(Debug)]
pub struct Backoff {
    pause: Duration,
    failing_since: Option<tokio::time::Instant>,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { pause: PAUSE_MIN, failing_since: None }
    }
}

impl Backoff {
    /// Resets the delay and the outage timer after a success.
    pub fn reset(&mut self) {
        SAID_MS.store(0, Ordering::Relaxed);
        *self = Self::default();
    }

    /// Resets the backoff if a stream stayed open for long enough.
    ///
    /// A short-lived stream never ends an outage, regardless of how the stream ended, because the
    /// rejection of another request can close the shared connection.
    pub fn note_stream(&mut self, served: Duration) {
        if served > SERVED_ALONE_MAX {
            self.reset();
        }
    }

    /// Like [`Self::wait`], but prints `status` to stderr if the outage continues. The message is
    /// printed once, and again only for a longer `timeout`.
    pub async fn wait_after(&mut self, status: &Status, bound: Duration) -> bool {
        let goes_on = self.wait(bound).await;
        let failing = self.failing_since.map_or(Duration::ZERO, |since| since.elapsed());
        let ms = bound.as_millis() as u64;
        if goes_on
            && (SILENT_MAX..bound).contains(&failing)
            && SAID_MS.fetch_max(ms, Ordering::Relaxed) < ms
        {
            let most = duration(ms);
            tell_line!("still trying: {} (giving up after {most})", clean(status.message()));
        }
        goes_on
    }

    /// Sleeps before the next attempt. Returns `false` if attempts have been failing for `timeout`.
    pub async fn wait(&mut self, bound: Duration) -> bool {
        let since = *self.failing_since.get_or_insert_with(tokio::time::Instant::now);
        if since.elapsed() >= bound {
            return false;
        }
        tokio::time::sleep(steading_base::jittered(self.pause)).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_coordinator_that_answered_is_not_said_to_be_silent() {
        let said = failure("submit", Status::unavailable("the origin is not there"));
        assert_eq!(said.to_string(), "cannot submit: the origin is not there");
    }

    #[test]
    fn a_connection_that_broke_is_told_with_its_cause() {
        let broke = Status::from_error(std::io::Error::other("reset by peer").into());
        let said = failure("ask", broke).to_string();
        let want = "cannot ask: lost the connection to the coordinator: reset by peer\n";
        assert!(said.starts_with(want), "{said}");
    }

    #[test]
    fn the_cure_for_an_expired_certificate_is_a_hint() {
        let said = failure("ask", tls::expired(steading_model::Role::Client, "ci")).as_json(2);
        assert_eq!(said["error"], "cannot ask: the certificate of `client/ci` has expired");
        assert!(said["hint"].as_str().unwrap().contains("`stead token create "), "{said}");
    }

    #[test]
    fn nobody_is_sent_to_a_leader_that_was_tried() {
        let said =
            failure("ask", steading_proto::leader::not_leader(Some("https://a:7"))).to_string();
        assert!(
            said.starts_with("cannot ask: the leader `https://a:7` is not responding"),
            "{said}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_farm_that_stays_without_a_leader_is_given_up_though_it_answers() {
        for (served_s, goes_on) in [(2, false), (60, true)] {
            let (mut backoff, served) = (Backoff::default(), Duration::from_secs(served_s));
            for _ in 0..AWAY_MAX.as_secs() {
                tokio::time::sleep(served).await;
                backoff.note_stream(served);
                backoff.wait(AWAY_MAX).await;
            }
            assert_eq!(backoff.wait(AWAY_MAX).await, goes_on, "{served_s} s");
        }
    }

    #[test]
    fn a_change_is_in_doubt_unless_it_was_refused() {
        for (code, want) in [(Code::Unavailable, true), (Code::NotFound, false)] {
            let said = in_doubt("change", Status::new(code, ""), "look");
            assert_eq!(said.to_string().contains("may have been applied"), want, "{said}");
        }
    }
}
