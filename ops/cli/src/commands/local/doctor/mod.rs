//! `stead doctor`: checks this machine for the tools and kernel features that jobs need, and
//! suggests fixes.

mod isolation;

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;

use crate::ui::exit::Failure;
use crate::ui::output;
use crate::ui::text::{clean, columns, wrap_lines};

/// Timeout for a tool to print its version.
const TOOL_TIMEOUT: Duration = Duration::from_secs(10);

/// The oldest Podman version that supports per-job container engines, and the first major version
/// that supports `passt`. Before 4.6, a failed `docker run --rm` is reported as a success (Podman
/// issue 18889).
const PODMAN_MIN: (u32, u32) = (4, 6);
const PASST_SINCE: u32 = 5;

/// Rootless containers and user-mode network stacks need access to this device.
const TUN: &str = "/dev/net/tun";

#[derive(clap::Args, Debug)]
pub struct Doctor {
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
}

/// The result of checking for one tool or kernel feature.
#[derive(Debug, serde::Serialize)]
struct Finding {
    name: &'static str,
    /// The functionality that depends on this tool or feature.
    gives: &'static str,
    #[serde(flatten)]
    state: State,
}

#[derive(Debug, serde::Serialize)]
#[serde(rename_all = "snake_case")]
enum State {
    /// Available. The string describes what was found, such as a version or a path.
    Found(String),
    Missing {
        why: String,
        remedy: String,
    },
}

/// Runs all checks and prints the results.
///
/// # Errors
///
/// [`Failure::Farm`] if the temporary directory for the checks cannot be created.
pub(crate) async fn run(args: Doctor) -> Result<(), Failure> {
    let scratch = tempfile::tempdir().context("cannot create a temporary directory")?;
    let mut findings =
        vec![git().await, node(scratch.path()).await, docker().await, podman().await];
    findings.extend(isolation::findings(scratch.path()).await?);
    if args.json {
        return output::line(serde_json::json!({ "findings": findings }));
    }
    findings.iter().try_for_each(|finding| {
        output::print(wrap_lines(&finding.text(), columns(std::io::stdout())))
    })
}

impl Finding {
    fn text(&self) -> String {
        let Self { name, gives, state } = self;
        match state {
            State::Found(which) => format!("found    {name:<15} {}\n", clean(which)),
            State::Missing { why, remedy } => {
                format!(
                    "missing  {name:<15} needed for {gives}\n  {}\n  fix: {remedy}\n",
                    clean(why)
                )
            }
        }
    }
}

async fn git() -> Finding {
    let state = match first_output_line("git", &["--version"]).await {
        Ok(output_line) => State::Found(output_line.trim_start_matches("git version ").to_owned()),
        Err(why) => State::Missing { why, remedy: "install git".to_owned() },
    };
    Finding { name: "git", gives: "`.git` in checkouts and third-party actions", state }
}

async fn node(scratch: &Path) -> Finding {
    let path = std::env::var("PATH").unwrap_or_default();
    let state = match steading_agent::find_node(None, &path, false, &scratch.join("node")).await {
        Ok(node) => State::Found(node.display().to_string()),
        Err(why) => State::Missing { why, remedy: "install Node.js 24".to_owned() },
    };
    Finding { name: "node", gives: "JavaScript actions", state }
}

async fn docker() -> Finding {
    let asked = first_output_line("docker", &["version", "--format", "{{.Server.Version}}"]);
    let state = match asked.await {
        Ok(version) => State::Found(format!("engine {version}")),
        Err(why) => {
            let remedy = "install and start Docker, then run `sudo usermod -aG docker $USER` \
                          (an agent with `--containers shared` needs only the `docker` client)";
            State::Missing { why, remedy: remedy.to_owned() }
        }
    };
    Finding { name: "docker", gives: "steps that run `docker`", state }
}

/// Checks whether an agent can give each job its own container engine.
async fn podman() -> Finding {
    let state = match check_podman().await {
        Ok(version) => State::Found(version),
        Err((why, remedy)) => State::Missing { why, remedy },
    };
    let gives = "per-job container engines (`stead agent --containers shared`)";
    Finding { name: "podman", gives, state }
}

/// Returns Podman's version if Podman can run per-job container engines. Otherwise returns the
/// problem and a suggested fix.
pub(crate) async fn check_podman() -> Result<String, (String, String)> {
    let needs = "install Podman 4.6 or later and slirp4netns (with Podman 5, passt also works)";
    let output_line =
        first_output_line("podman", &["--version"]).await.map_err(|why| (why, needs.to_owned()))?;
    let version = output_line.trim_start_matches("podman version ").to_owned();
    let mut numbers = version.split('.').map_while(|part| part.parse::<u32>().ok());
    let major = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if major < PODMAN_MIN {
        return Err((format!("Podman {version} is too old"), needs.to_owned()));
    }
    if !(is_on_path("slirp4netns") || major.0 >= PASST_SINCE && is_on_path("pasta")) {
        return Err((
            "Podman has no network backend for rootless containers".to_owned(),
            needs.to_owned(),
        ));
    }
    match is_tun_open_to_all() {
        true => Ok(version),
        false => {
            Err((format!("only root can access `{TUN}`"), format!("run `sudo chmod 666 {TUN}`")))
        }
    }
}

fn is_on_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

fn is_tun_open_to_all() -> bool {
    std::fs::metadata(TUN).is_ok_and(|it| it.permissions().mode() & 0o006 == 0o006)
}

/// Runs a program and returns the first non-empty line of its output.
async fn first_output_line(program: &str, arguments: &[&str]) -> Result<String, String> {
    let mut command = tokio::process::Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = match tokio::time::timeout(TOOL_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return Err(format!("cannot run `{program}`: {error}")),
        Err(_) => return Err(format!("`{program}` did not respond within {TOOL_TIMEOUT:?}")),
    };
    let text = if output.status.success() { output.stdout } else { output.stderr };
    let text = String::from_utf8_lossy(&text);
    let line = text.lines().find(|line| !line.trim().is_empty()).unwrap_or("no output");
    if output.status.success() {
        Ok(line.to_owned())
    } else {
        Err(format!("`{program}` failed: {line}"))
    }
}
