//! Runs `git` for a job that fetches a commit's source snapshot, with that job's user, resource
//! limits and lease.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use steading_model::FailureClass;
use steading_model::limits::truncate_utf8;
use tokio_util::sync::CancellationToken;

use crate::actions::fetch::is_permanent_error;
use crate::exec::supervisor::Supervisor;
use crate::logs::JobLogs;
use crate::process::{Command, OutputSink, Stream, SupervisorError};

/// Size limits in bytes for Git's standard output, and for the part of its standard error that is
/// kept.
const STDOUT_BYTES_MAX: usize = 256 << 20;
const STDERR_BYTES_MAX: usize = 16 << 10;

/// Git settings that keep the repository's code from running and the token from reaching any other
/// URL.
const SETTINGS: [(&str, &str); 9] = [
    ("core.hooksPath", "/dev/null"),
    ("core.autocrlf", "false"),
    ("credential.helper", ""),
    ("fetch.recurseSubmodules", "false"),
    ("gc.auto", "0"),
    ("maintenance.auto", "false"),
    ("http.followRedirects", "false"),
    // Abort a transfer that stalls for a minute.
    ("http.lowSpeedLimit", "1"),
    ("http.lowSpeedTime", "60"),
];

/// Why a source fetch failed. With the class `User`, a retry would fail in the same way.
#[derive(Debug)]
pub(super) struct FetchError(pub(super) FailureClass, pub(super) String);

pub(super) struct Git<'a> {
    pub(super) supervisor: &'a mut Supervisor,
    pub(super) env: Vec<(String, String)>,
    pub(super) dir: PathBuf,
    pub(super) user: Option<(u32, u32)>,
    pub(super) until: Instant,
    pub(super) cancel: &'a CancellationToken,
    pub(super) logs: &'a JobLogs,
}

/// Adds Git's configuration to the job's environment. The token is passed in the environment, so
/// that it appears on no command line.
pub(super) fn environment(
    mut env: BTreeMap<String, String>,
    url: &str,
    token: &str,
) -> Vec<(String, String)> {
    let basic = BASE64_STANDARD.encode(format!("x-access-token:{token}"));
    let header = (format!("http.{url}.extraheader"), format!("Authorization: Basic {basic}"));
    let settings = SETTINGS.map(|(key, value)| (key.to_owned(), value.to_owned()));
    env.insert("GIT_CONFIG_COUNT".to_owned(), (settings.len() + 1).to_string());
    for (at, (key, value)) in settings.into_iter().chain([header]).enumerate() {
        env.extend([
            (format!("GIT_CONFIG_KEY_{at}"), key),
            (format!("GIT_CONFIG_VALUE_{at}"), value),
        ]);
    }
    env.retain(|name, _| !name.starts_with("GIT_TRACE") && name != "GIT_CURL_VERBOSE");
    let fixed = [
        ("GIT_ALLOW_PROTOCOL", "http:https"),
        ("GIT_CONFIG_GLOBAL", "/dev/null"),
        ("GIT_LFS_SKIP_SMUDGE", "1"),
        ("GIT_TERMINAL_PROMPT", "0"),
        ("LC_ALL", "C"),
    ];
    env.extend(fixed.map(|(name, value)| (name.to_owned(), value.to_owned())));
    // Pass on the agent's custom CA, which may have issued the forge's certificate.
    let authority = std::env::var("GIT_SSL_CAINFO").or_else(|_| std::env::var("SSL_CERT_FILE"));
    env.extend(authority.map(|file| ("GIT_SSL_CAINFO".to_owned(), file)));
    env.into_iter().collect()
}

impl Git<'_> {
    /// Runs `git fetch OPTIONS origin REFSPECS`, with `wanted` as the refspecs.
    pub(super) async fn fetch(
        &mut self,
        options: &[&str],
        wanted: &[&str],
    ) -> Result<(), FetchError> {
        let arguments = [&["fetch", "--quiet", "--no-tags"], options, &["origin"], wanted].concat();
        self.logs.append(0, format!("git {}\n", arguments.join(" ")).as_bytes());
        self.bytes(&arguments).await.map(drop)
    }

    /// Runs Git, and returns its output without trailing whitespace.
    pub(super) async fn text(&mut self, arguments: &[&str]) -> Result<String, FetchError> {
        Ok(String::from_utf8_lossy(&self.bytes(arguments).await?).trim_end().to_owned())
    }

    pub(super) async fn bytes(&mut self, arguments: &[&str]) -> Result<Vec<u8>, FetchError> {
        let command = Command {
            argv: ["git"].iter().chain(arguments).map(|&word| word.to_owned()).collect(),
            env: self.env.clone(),
            cwd: self.dir.clone(),
            user: self.user,
            timeout: Some(
                self.until.saturating_duration_since(Instant::now()).max(Duration::from_millis(1)),
            ),
            ..Command::default()
        };
        let mut said =
            GitOutput { stdout: Vec::new(), stderr: Vec::new(), enough: self.cancel.child_token() };
        let enough = said.enough.clone();
        let exit = self.supervisor.run(command, &mut said, &enough).await;
        let stopped =
            |class, why: &str| Err(FetchError(class, format!("git {}: {why}", arguments[0])));
        match exit {
            _ if self.cancel.is_cancelled() => stopped(FailureClass::Cancelled, "cancelled"),
            _ if enough.is_cancelled() => {
                stopped(FailureClass::User, "the commit has too many files")
            }
            Ok(exit) if exit.succeeded() => Ok(said.stdout),
            Ok(exit) if exit.fenced => stopped(FailureClass::AgentLost, "the job's lease expired"),
            Ok(exit) if exit.timed_out => {
                stopped(FailureClass::User, "timed out fetching the commit")
            }
            Ok(_) => {
                self.logs.append(0, &said.stderr);
                let complaint = String::from_utf8_lossy(&said.stderr);
                let class = if is_permanent_error(&complaint) {
                    FailureClass::User
                } else {
                    FailureClass::Config
                };
                stopped(
                    class,
                    truncate_utf8(
                        complaint
                            .trim()
                            .lines()
                            .last()
                            .unwrap_or("failed without an error message"),
                        300,
                    ),
                )
            }
            Err(SupervisorError::NotStarted { reason, .. }) => {
                stopped(FailureClass::Config, &format!("{reason}; install Git on this agent"))
            }
            Err(error) => stopped(FailureClass::AgentLost, &error.to_string()),
        }
    }
}

struct GitOutput {
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    enough: CancellationToken,
}

impl OutputSink for GitOutput {
    fn write(&mut self, stream: Stream, bytes: &[u8]) {
        match stream {
            Stream::Out if self.stdout.len() > STDOUT_BYTES_MAX => self.enough.cancel(),
            Stream::Out => self.stdout.extend_from_slice(bytes),
            Stream::Err if self.stderr.len() > STDERR_BYTES_MAX => (),
            Stream::Err => self.stderr.extend_from_slice(bytes),
        }
    }
}
