//! `runner.v1`, by which runners get jobs of Forgejo and Gitea and report on them: Connect's unary calls,
//! in protobuf's JSON. Names are those of `code.gitea.io/actions-proto-go` 0.6; a *task* is a job.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use chrono::{DateTime, SecondsFormat};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use steading_model::Conclusion;

use super::{ForgeError, Method, request, send};

/// A runner that is registered for one task.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct Runner {
    /// The forge's address, without a slash at its end.
    #[serde(default)]
    pub server: String,
    #[serde(deserialize_with = "int64")]
    pub id: i64,
    pub uuid: String,
    pub token: String,
}

/// Without its token.
impl std::fmt::Debug for Runner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runner").field("id", &self.id).finish_non_exhaustive()
    }
}

/// A job that the forge has given away.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Task {
    #[serde(deserialize_with = "int64")]
    pub id: i64,
    /// A workflow of this one job, with one leg of its matrix and without `needs`.
    #[serde(deserialize_with = "bytes")]
    pub workflow_payload: Vec<u8>,
    /// The `github` context, with tokens in it.
    pub context: serde_json::Map<String, Value>,
    pub secrets: BTreeMap<String, String>,
    pub vars: BTreeMap<String, String>,
    pub needs: BTreeMap<String, Need>,
}

/// Without its secrets.
impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Task").field("id", &self.id).finish_non_exhaustive()
    }
}

/// How a job ended that a task needs.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Need {
    pub outputs: BTreeMap<String, String>,
    #[serde(deserialize_with = "read_result")]
    pub result: Option<Conclusion>,
}

/// How far a task is. Times are milliseconds since the Unix epoch.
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

/// How far a step is, and which rows of the task's one log are its own.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StepState {
    /// Its position, from 0.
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

/// One line of a log, without its end.
#[derive(Clone, Debug, Serialize)]
pub struct LogRow {
    #[serde(serialize_with = "time")]
    pub time: Option<u64>,
    pub content: String,
}

impl Runner {
    /// Registers one that takes a single task with this label. `token`: the forge's for registrations.
    ///
    /// # Errors
    ///
    /// As all calls here: [`ForgeError`], and see [`ForgeError::is_gone`].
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
        let nobody = Self { server: server.to_owned(), ..Self::default() };
        let Registered { runner } = nobody.call("Register", &body).await?;
        Ok(Self { server: nobody.server, ..runner })
    }

    /// A task, if one waits. Forgejo answers a repetition with the same task; Gitea's is lost with its answer.
    ///
    /// # Errors
    ///
    /// As [`Runner::register`].
    pub async fn fetch_task(&self) -> Result<Option<Task>, ForgeError> {
        #[derive(Deserialize)]
        struct Fetched {
            task: Option<Task>,
        }
        Ok(self.call::<Fetched>("FetchTask", &json!({})).await?.task)
    }

    /// Tells how far the task is, which keeps it alive. Answers how the forge has it ended, if it has: that
    /// stands, whatever is told later. Of an output the first value stays. A step that is left out
    /// counts as running again.
    ///
    /// # Errors
    ///
    /// As [`Runner::register`].
    pub async fn update_task(
        &self,
        state: &TaskState,
        outputs: &BTreeMap<String, String>,
    ) -> Result<Option<Conclusion>, ForgeError> {
        let body = json!({"state": state, "outputs": outputs});
        let answer: Value = self.call("UpdateTask", &body).await?;
        Ok(read_result(&answer["state"]["result"]).unwrap_or_default())
    }

    /// Appends rows of which the first has this number, and answers how many the forge has: without rows,
    /// where to go on. `no_more` closes the log, if one of the rows is new.
    ///
    /// # Errors
    ///
    /// As [`Runner::register`].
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
                // It asks for one task in its life, so its id will do.
                .header("x-runner-request-key", &self.uuid);
        }
        let answer = send(request).await?;
        // A proxy whose forge is away may say anything. What it has against rows of a log counts.
        let has_rows = body["rows"].as_array().is_some_and(|it| !it.is_empty());
        let is_about_it =
            matches!(answer.status, 400 | 413 | 429) || answer.status == 403 && has_rows;
        if !self.uuid.is_empty() && !is_about_it && !is_of_the_protocol(answer.status, &answer.body)
        {
            let (server, status) = (&self.server, answer.status);
            return Err(ForgeError::Away(format!(
                "{server}: received HTTP {status} from something other than the forge, such as a \
                 proxy"
            )));
        }
        answer.read()
    }
}

fn is_of_the_protocol(status: u16, body: &[u8]) -> bool {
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

/// Protobuf's JSON has these as texts, and allows numbers.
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
    let time = ms.and_then(|ms| DateTime::from_timestamp_millis(ms.try_into().ok()?));
    time.map(|time| time.to_rfc3339_opts(SecondsFormat::Millis, true)).serialize(to)
}
