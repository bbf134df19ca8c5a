//! A client for `runner.v1`, the protocol by which Forgejo and Gitea runners fetch jobs and report
//! results.
//!
//! The protocol uses unary Connect calls with protobuf's JSON encoding. Names follow
//! `code.gitea.io/actions-proto-go` 0.6, where a job is called a *task*.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use jiff::Timestamp;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use steading_model::Conclusion;

use super::{ForgeError, Method, request, send};

/// The credentials of an ephemeral runner, which is registered for a single task.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct Runner {
    /// The forge's base URL, without a trailing slash.
    #[serde(default)]
    pub server: String,
    #[serde(deserialize_with = "int64")]
    pub id: i64,
    pub uuid: String,
    pub token: String,
}

/// Omits the token.
impl std::fmt::Debug for Runner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runner").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A job that the forge has assigned to a runner.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Task {
    #[serde(deserialize_with = "int64")]
    pub id: i64,
    /// A workflow that contains only this job, with a single matrix leg and without `needs`.
    #[serde(deserialize_with = "bytes")]
    pub workflow_payload: Vec<u8>,
    /// The `github` context, which includes tokens.
    pub context: serde_json::Map<String, Value>,
    pub secrets: BTreeMap<String, String>,
    pub vars: BTreeMap<String, String>,
    pub needs: BTreeMap<String, Need>,
}

/// Omits the secrets.
impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The result and outputs of a job that the task depends on.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Need {
    pub outputs: BTreeMap<String, String>,
    #[serde(deserialize_with = "read_result")]
    pub result: Option<Conclusion>,
}

/// The progress of a task. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TaskState {
    pub id: i64,
    #[serde(serialize_with = "write_result")]
    pub result: Option<Conclusion>,
    #[serde(serialize_with = "time")]
    pub stopped_at: Option<u64>,
    pub steps: Vec<StepState>,
}

/// The progress of a step, and the range of rows that it occupies in the task's log.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StepState {
    /// The step's 0-based index.
    pub id: u32,
    #[serde(serialize_with = "write_result")]
    pub result: Option<Conclusion>,
    #[serde(serialize_with = "time")]
    pub started_at: Option<u64>,
    #[serde(serialize_with = "time")]
    pub stopped_at: Option<u64>,
    pub log_index: u64,
    pub log_length: u64,
}

/// One log line, without the trailing newline.
#[derive(Clone, Debug, Serialize)]
pub struct LogRow {
    #[serde(serialize_with = "time")]
    pub time: Option<u64>,
    pub content: String,
}

impl Runner {
    /// Registers an ephemeral runner that accepts one task with this label. `token` is the forge's
    /// registration token.
    ///
    /// # Errors
    ///
    /// Returns [`ForgeError`], like all calls in this module. See also
    /// [`ForgeError::is_runner_deleted`].
    pub async fn register(
        server: &str,
        token: &str,
        name: &str,
        label: &str,
    ) -> Result<Self, ForgeError> {
        #[derive(Deserialize)]
        struct Registered {
            runner: Runner,
        }
        let version = concat!("steading-", env!("CARGO_PKG_VERSION"));
        let body = json!({
            "name": name, "token": token, "version": version, "labels": [label], "ephemeral": true,
        });
        let unregistered = Self { server: server.to_owned(), ..Self::default() };
        let Registered { runner } = unregistered.call("Register", &body).await?;
        Ok(Self { server: unregistered.server, ..runner })
    }

    /// Fetches a waiting task, if any. If the response is lost, Forgejo returns the same task on a
    /// retry, whereas Gitea loses the task.
    ///
    /// # Errors
    ///
    /// Same as [`Runner::register`].
    pub async fn fetch_task(&self) -> Result<Option<Task>, ForgeError> {
        #[derive(Deserialize)]
        struct Fetched {
            task: Option<Task>,
        }
        Ok(self.call::<Fetched>("FetchTask", &json!({})).await?.task)
    }

    /// Reports the task's progress, which also keeps the task alive. Returns the task's conclusion
    /// if the forge considers it finished. Later updates cannot change that conclusion.
    ///
    /// The forge keeps the first value of each output, and treats a step that is omitted from
    /// `state` as running again.
    ///
    /// # Errors
    ///
    /// Same as [`Runner::register`].
    pub async fn update_task(
        &self,
        state: &TaskState,
        outputs: &BTreeMap<String, String>,
    ) -> Result<Option<Conclusion>, ForgeError> {
        let body = json!({"state": state, "outputs": outputs});
        let answer: Value = self.call("UpdateTask", &body).await?;
        Ok(read_result(&answer["state"]["result"]).unwrap_or_default())
    }

    /// Appends `rows` to the task's log, starting at row `index`. Returns the number of rows that
    /// the forge has stored, so a call without rows finds where to resume. `no_more` closes the
    /// log, but only if at least one row is new.
    ///
    /// # Errors
    ///
    /// Same as [`Runner::register`].
    pub async fn update_log(
        &self,
        (task, index): (i64, u64),
        rows: &[LogRow],
        no_more: bool,
    ) -> Result<u64, ForgeError> {
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        struct Acknowledged {
            #[serde(deserialize_with = "int64")]
            ack_index: i64,
        }
        let body = json!({"taskId": task, "index": index, "rows": rows, "noMore": no_more});
        let Acknowledged { ack_index } = self.call("UpdateLog", &body).await?;
        Ok(ack_index.try_into().unwrap_or(0))
    }

    async fn call<T: DeserializeOwned>(&self, method: &str, body: &Value) -> Result<T, ForgeError> {
        let url = format!("{}/api/actions/runner.v1.RunnerService/{method}", self.server);
        let mut request = request(Method::POST, &url)?.json(body);
        if !self.uuid.is_empty() {
            request = request
                .header("x-runner-uuid", &self.uuid)
                .header("x-runner-token", &self.token)
                // A runner only ever fetches one task, so its UUID can serve as the idempotency
                // key.
                .header("x-runner-request-key", &self.uuid);
        }
        let answer = send(request).await?;
        // A reverse proxy may return any response if the forge is down, so treat a response that is
        // not in the `runner.v1` format as an outage. The exceptions are 400, 413, 429, and 403 for
        // a log upload. These statuses reject the request itself and are reported as they are.
        let has_rows = body["rows"].as_array().is_some_and(|it| !it.is_empty());
        let rejects_request =
            matches!(answer.status, 400 | 413 | 429) || answer.status == 403 && has_rows;
        if !self.uuid.is_empty()
            && !rejects_request
            && !is_protocol_response(answer.status, &answer.body)
        {
            let (server, status) = (&self.server, answer.status);
            return Err(ForgeError::Unreachable(format!(
                "{server}: received HTTP {status} from something other than the forge, such as a \
                 proxy"
            )));
        }
        answer.read()
    }
}

fn is_protocol_response(status: u16, body: &[u8]) -> bool {
    let Ok(Value::Object(said)) = serde_json::from_slice(body) else { return false };
    let code = said.get("code").and_then(Value::as_str);
    match status {
        200 => {
            said.is_empty()
                || ["task", "tasksVersion", "state", "ackIndex"]
                    .iter()
                    .any(|it| said.contains_key(*it))
        }
        401 => code == Some("unauthenticated"),
        _ => code.is_some(),
    }
}

/// Deserializes an `int64`, which protobuf's JSON encoding allows as a string or a number.
fn int64<'de, D: Deserializer<'de>>(from: D) -> Result<i64, D::Error> {
    let value = Value::deserialize(from)?;
    let number = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    number.ok_or_else(|| D::Error::custom("expected an integer"))
}

fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
    BASE64_STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)
}

fn read_result<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Conclusion>, D::Error> {
    let name = Value::deserialize(from)?;
    let word = name.as_str().and_then(|name| name.strip_prefix("RESULT_"));
    Ok(word.and_then(|word| word.to_ascii_lowercase().parse().ok()))
}

#[allow(clippy::trivially_copy_pass_by_ref, clippy::ref_option, reason = "serde passes references")]
fn write_result<S: Serializer>(result: &Option<Conclusion>, to: S) -> Result<S::Ok, S::Error> {
    let word = result.map_or("unspecified", Conclusion::as_str);
    to.serialize_str(&format!("RESULT_{}", word.to_ascii_uppercase()))
}

#[allow(clippy::ref_option, reason = "serde passes references")]
fn time<S: Serializer>(ms: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
    let time = ms.and_then(|ms| Timestamp::from_millisecond(ms.try_into().ok()?).ok());
    time.map(|time| format!("{time:.3}")).serialize(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_rfc_3339_with_milliseconds() {
        let json = |ms| time(&Some(ms), serde_json::value::Serializer).unwrap();
        assert_eq!(json(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(json(86_400_120), "1970-01-02T00:00:00.120Z");
    }
}
