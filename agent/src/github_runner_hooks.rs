//! The helper commands that GitHub's official runner executes when an agent hosts it: the
//! job-started hook, the container hook, and a wrapper that replaces the runner's `node`. They run
//! as the job's user.
//!
//! Each helper sends one request to the agent over a socket in the job's directory. The request is
//! a line of JSON. The response is a series of frames, each with a type byte, a four-byte length
//! and a payload. The last frame has the type [`END`].

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::actions::runtime_api::bypass_proxies;
use crate::containers::short_socket_path;

/// The hidden subcommands for the two hooks.
pub(crate) const STARTED_COMMAND: &str = "__job-started";
pub(crate) const CONTAINER_COMMAND: &str = "__container-hook";

/// The environment variable that holds the socket's path.
pub(crate) const SOCKET_VARIABLE: &str = "STEADING_HOOKS";

/// The file names of the `node` wrapper and of the real `node` binary next to it.
pub(crate) const NODE: &str = "node";
pub(crate) const REAL_NODE: &str = "node.real";

/// Frame types: standard output, standard error and the final result.
pub(crate) const OUT: u8 = 1;
pub(crate) const ERR: u8 = 2;
pub(crate) const END: u8 = 3;

/// How long the `node` wrapper waits for the agent's cache address. After the timeout, the action
/// uses GitHub's cache.
const NODE_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum HookRequest {
    /// Checks whether this job may run on this agent.
    Started(Started),
    /// Requests the cache settings for an action that received this runtime token and results URL.
    Action { token: String, results: String },
    /// The input that the runner passed to its container hook, and the names of the job's services.
    Container { input: Value, services: Vec<String> },
}

#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct Started {
    pub(crate) repository: String,
    pub(crate) run_id: u64,
    pub(crate) run_attempt: u32,
    pub(crate) job: String,
    pub(crate) git_ref: String,
    pub(crate) base_ref: String,
    pub(crate) default_branch: String,
}

/// Payload of the last frame.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(crate) struct HookResult {
    pub(crate) code: u8,
    /// Environment variables for an action, or the response of a container hook.
    pub(crate) answer: Value,
}

/// Runs the helper that `name` (the program name) or `arguments` select. Returns `None` if they
/// select no helper.
pub(crate) fn main(name: &OsStr, arguments: &[OsString]) -> Option<ExitCode> {
    let done = match arguments.first().and_then(|first| first.to_str()) {
        _ if Path::new(name).file_name() == Some(OsStr::new(NODE)) => node(arguments),
        Some(STARTED_COMMAND) => started(),
        Some(CONTAINER_COMMAND) => container(),
        Some(_) | None => return None,
    };
    Some(ExitCode::from(done.unwrap_or_else(|error| {
        let _ = writeln!(io::stdout(), "::error::Steading's runner hook failed: {error}");
        1
    })))
}

fn started() -> io::Result<u8> {
    let said = |name: &str| env::var(format!("GITHUB_{name}")).unwrap_or_default();
    let event = fs::read(said("EVENT_PATH")).unwrap_or_default();
    let event: Value = serde_json::from_slice(&event).unwrap_or_default();
    let started = Started {
        repository: said("REPOSITORY"),
        run_id: said("RUN_ID").parse().unwrap_or(0),
        run_attempt: said("RUN_ATTEMPT").parse().unwrap_or(0),
        job: said("JOB"),
        git_ref: said("REF"),
        base_ref: said("BASE_REF"),
        default_branch: event["repository"]["default_branch"].as_str().unwrap_or("").to_owned(),
    };
    Ok(send_request(&HookRequest::Started(started), None)?.code)
}

/// Executes the real `node` with the agent's cache settings. A shell script could not do this,
/// because shells drop variables such as `INPUT_FETCH-DEPTH`.
fn node(arguments: &[OsString]) -> io::Result<u8> {
    let mut node = Command::new(env::current_exe()?.with_file_name(REAL_NODE));
    if let (Ok(token), Ok(results)) =
        (env::var("ACTIONS_RUNTIME_TOKEN"), env::var("ACTIONS_RESULTS_URL"))
        && let Ok(HookResult { code: 0, answer }) =
            send_request(&HookRequest::Action { token, results }, Some(NODE_WAIT))
    {
        let texts = env::vars_os()
            .filter_map(|(name, it)| name.into_string().ok().zip(it.into_string().ok()));
        let mut env: Vec<(String, String)> = texts.collect();
        env.extend(serde_json::from_value::<Vec<_>>(answer).unwrap_or_default());
        bypass_proxies(&mut env);
        node.envs(env);
    }
    Err(node.args(arguments).exec())
}

fn container() -> io::Result<u8> {
    let input: Value = serde_json::from_reader(io::stdin().lock())?;
    let response = PathBuf::from(input["responseFile"].as_str().unwrap_or_default());
    let args = &input["args"];
    let mounts = [args, &args["container"]].map(|it| it["systemMountVolumes"].as_array());
    for mount in mounts.into_iter().flatten().flatten() {
        // Create missing mount sources, which Docker would create as root and Podman would not
        // create. Errors are ignored because one source is a socket.
        let _ = fs::create_dir_all(mount["sourceVolumePath"].as_str().unwrap_or_default());
    }
    // The response file is in `ROOT/_work/_temp/DIRECTORY`.
    let root = response.ancestors().nth(4).filter(|_| input["command"] == "prepare_job");
    let services = root.and_then(service_names).unwrap_or_default();
    let HookResult { code, answer } =
        send_request(&HookRequest::Container { input, services }, None)?;
    if !answer.is_null() {
        fs::write(response, answer.to_string())?;
    }
    Ok(code)
}

/// Reads the names of the job's services from the runner's diagnostic log, which contains the whole
/// job message. The hook's input omits these names, but they are needed as host names.
fn service_names(root: &Path) -> Option<Vec<String>> {
    let mut logs =
        fs::read_dir(root.join("_diag")).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
    logs.find_map(|log| {
        let text = fs::read_to_string(log).ok()?;
        let (_, behind) = text.split_once("\n  \"jobServiceContainers\":")?;
        let services: Value =
            serde_json::Deserializer::from_str(behind).into_iter().next()?.ok()?;
        let name = |pair: &Value| {
            let key = pair.get("Key").or_else(|| pair.get("key"))?;
            key.as_str().or_else(|| key["lit"].as_str()).map(str::to_owned)
        };
        services["map"].as_array()?.iter().map(name).collect()
    })
}

/// Sends a request to the agent, and copies output frames to stdout and stderr until the last frame
/// arrives.
fn send_request(question: &HookRequest, wait_max: Option<Duration>) -> io::Result<HookResult> {
    let socket = env::var_os(SOCKET_VARIABLE).ok_or(io::ErrorKind::NotFound)?;
    let (_folder, socket) = short_socket_path(Path::new(&socket))?;
    let mut agent = UnixStream::connect(socket)?;
    agent.set_read_timeout(wait_max)?;
    agent.write_all(format!("{}\n", serde_json::to_string(question)?).as_bytes())?;
    loop {
        let mut head = [0; 5];
        agent.read_exact(&mut head)?;
        let [kind, len @ ..] = head;
        let mut bytes = Vec::new();
        (&mut agent).take(u32::from_be_bytes(len).into()).read_to_end(&mut bytes)?;
        match kind {
            OUT => io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush())?,
            ERR => io::stderr().write_all(&bytes)?,
            _ => return Ok(serde_json::from_slice(&bytes)?),
        }
    }
}
