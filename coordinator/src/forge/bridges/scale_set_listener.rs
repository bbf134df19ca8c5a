//! Holds the session of a GitHub scale set and long-polls its message queue. A scale set allows
//! only one session at a time.

use std::time::Duration;

use anyhow::Context as _;
use serde::Deserialize;
use serde_json::{Value, json};
use steading_proto::forge::{ForgeError, Method, RequestBuilder, Url, request, send_json};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::bridge_state::{FORGE_BACKOFF, Link};
use super::capacity::Counts;
use super::github::{GitHub, SETS, SessionName, Statistics, address, service_request};

/// Timeout for a long poll. GitHub responds within about 50 seconds.
const POLL_TIMEOUT: Duration = Duration::from_secs(90);

/// Minimum duration of an empty poll. Also the interval between checks whether the farm's capacity
/// has grown beyond the value reported to GitHub.
const PERIOD: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Opened {
    #[serde(default)]
    session_id: String,
    message_queue_url: String,
    message_queue_access_token: String,
    statistics: Option<Statistics>,
}

struct Session {
    name: SessionName,
    queue: Url,
    token: String,
    /// ID of the last message that was handled.
    last: u64,
    /// True until a poll succeeds with this token.
    is_new: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Message {
    message_id: u64,
    /// A JSON-encoded array of job events.
    #[serde(default)]
    body: String,
    statistics: Option<Statistics>,
}

/// Acquires the jobs that GitHub offers, until `stop` is cancelled. Notifies `wake` of every
/// change.
pub(super) async fn listen(
    link: &Link,
    github: &GitHub,
    label: &str,
    wake: &Notify,
    stop: &CancellationToken,
) {
    let (about, mut backoff, mut session) = (format!("listen {label}"), FORGE_BACKOFF, None);
    // Resume the stored session only the first time. A session that has failed is not resumed.
    let mut takes_over = true;
    let note =
        |listens| link.labels.lock().entry(label.to_owned()).or_default().has_session = listens;
    note(false);
    while !stop.is_cancelled() {
        let result = match &mut session {
            // Opening is never cancelled, because a session that was opened but not stored could
            // not be closed.
            None => match open(link, github, label, takes_over).await {
                Ok(opened) => {
                    (session, takes_over) = (Some(opened), false);
                    note(true);
                    link.set_problem(&about, None);
                    wake.notify_one();
                    continue;
                }
                Err(error) => Err(error),
            },
            Some(open) => {
                let polled = stop.run_until_cancelled(poll(link, github, label, open, wake)).await;
                match polled.unwrap_or(Ok(())) {
                    Err(error) if !error.is_transient() => {
                        // The token has expired, or GitHub has dropped the session and possibly its
                        // scale set.
                        let was_new = open.is_new;
                        session = match was_new {
                            true => None,
                            false => refresh(github, label, open.name.clone()).await.ok(),
                        };
                        if was_new { Err(error.into()) } else { Ok(()) }
                    }
                    polled => polled.map_err(Into::into),
                }
            }
        };
        note(session.is_some());
        link.record_and_back_off(&about, result, &mut backoff, stop).await;
    }
}

async fn open(
    link: &Link,
    github: &GitHub,
    label: &str,
    takes_over: bool,
) -> anyhow::Result<Session> {
    if let Some(before) = link.session::<SessionName>(label).await? {
        // Prefer resuming to opening a new session. A leader that crashes before storing a new
        // session locks out its successor for minutes.
        if takes_over && before.set == github.scale_set_id(label).await? {
            match refresh(github, label, before.clone()).await {
                Err(error) if !error.is_transient() => (),
                refreshed => return Ok(refreshed?),
            }
        }
        github.close(&before, false).await?;
        github.forget_set(before.set).await;
    }
    let set = github.scale_set_id(label).await?;
    let (path, owner) = (format!("{SETS}/{set}/sessions"), link.prefix() + &link.name);
    let opened = github.call(Method::POST, &path, &[], Some(&json!({"ownerName": owner}))).await;
    if opened.as_ref().is_err_and(|error| error.status() == Some(404)) {
        github.forget_set(set).await;
    }
    let opened: Opened = match opened {
        Err(error) if error.status() == Some(409) => anyhow::bail!(
            "another listener holds the session for `{label}`: either another farm or \
             controller, or a previous leader that stopped abruptly, whose session GitHub will \
             expire"
        ),
        opened => opened?,
    };
    let name = SessionName { set, id: opened.session_id.clone() };
    if let Err(error) = link.store_session(label, Some(&name)).await {
        github.close(&name, false).await?;
        return Err(error).context("cannot record the scale set session");
    }
    let session = Session::of(github, label, name, opened)?;
    // Jobs offered to the previous session may never be offered to this one, so list them
    // explicitly. Errors are ignored, because GitHub's own listener has stopped using this
    // endpoint.
    let listed =
        github.call::<Value>(Method::GET, &format!("{SETS}/{set}/acquirablejobs"), &[], None).await;
    if let Some(jobs) = listed.as_ref().ok().and_then(|listed| listed["value"].as_array())
        && let Err(error) = acquire(github, &session, jobs.iter()).await
    {
        tracing::warn!(label, %error, "cannot acquire the jobs that were queued before the \
             session started");
    }
    Ok(session)
}

async fn refresh(github: &GitHub, label: &str, name: SessionName) -> Result<Session, ForgeError> {
    let path = format!("{SETS}/{}/sessions/{}", name.set, name.id);
    Session::of(github, label, name, github.call(Method::PATCH, &path, &[], None).await?)
}

impl Session {
    fn of(github: &GitHub, label: &str, name: SessionName, it: Opened) -> Result<Self, ForgeError> {
        github.record_statistics(label, it.statistics);
        let (queue, token) = (address(&it.message_queue_url)?, it.message_queue_access_token);
        Ok(Self { name, queue, token, last: 0, is_new: true })
    }
}

async fn acquire(
    github: &GitHub,
    session: &Session,
    jobs: impl Iterator<Item = &Value>,
) -> Result<(), ForgeError> {
    let ids: Vec<&Value> = jobs.map(|job| &job["runnerRequestId"]).collect();
    if !ids.is_empty() {
        let (service, path) =
            (github.keys.service().await?, format!("{SETS}/{}/acquirejobs", session.name.set));
        let request = service_request(Method::POST, &service.url, &path, &[])?;
        send_json::<Value>(request.bearer_auth(&session.token).json(&ids)).await?;
    }
    Ok(())
}

/// Waits for one message and handles it. GitHub redelivers a message until it is deleted.
async fn poll(
    link: &Link,
    github: &GitHub,
    label: &str,
    session: &mut Session,
    wake: &Notify,
) -> Result<(), ForgeError> {
    let capacity = || {
        let state = link.farm.replica.view();
        Counts::of(&state, &link.name, |_, hire| hire.label == label).open()
            + link.capacity(&state, label)
    };
    let (reported_capacity, began, mut url) = (capacity(), Instant::now(), session.queue.clone());
    if session.last > 0 {
        url.query_pairs_mut().append_pair("lastMessageId", &session.last.to_string());
    }
    let asked = queue_request(Method::GET, &url, session)?
        .header("X-ScaleSetMaxCapacity", reported_capacity);
    let grown = async {
        loop {
            tokio::time::sleep(PERIOD).await;
            if capacity() > reported_capacity {
                break;
            }
        }
    };
    let message: Option<Message> = tokio::select! {
        message = send_json(asked.timeout(POLL_TIMEOUT)) => message?,
        () = grown => return Ok(()),
    };
    let Some(Message { message_id, body, statistics }) = message else {
        session.is_new = false;
        tokio::time::sleep_until(began + PERIOD).await;
        return Ok(());
    };
    // An unreadable body is skipped, because the statistics carry the essential information.
    let events: Vec<Value> = serde_json::from_str(&body).unwrap_or_default();
    let offered = events.iter().filter(|event| event["messageType"] == "JobAvailable");
    acquire(github, session, offered).await?;
    {
        let (state, mut started) = (link.farm.replica.view(), link.started.lock());
        started
            .extend(events.iter().filter_map(|event| link.run_of(event["runnerName"].as_str()?)));
        started.retain(|run| state.ephemeral_runner(*run).is_some());
    }
    github.record_statistics(label, statistics);
    wake.notify_one();
    let mut url = session.queue.clone();
    url.set_path(&format!("{}/{message_id}", session.queue.path().trim_end_matches('/')));
    send_json::<Value>(queue_request(Method::DELETE, &url, session)?).await?;
    (session.last, session.is_new) = (message_id, false);
    Ok(())
}

fn queue_request(
    method: Method,
    url: &Url,
    session: &Session,
) -> Result<RequestBuilder, ForgeError> {
    let request = request(method, url.as_str())?.bearer_auth(&session.token);
    Ok(request.header("accept", "application/json; api-version=6.0-preview"))
}
