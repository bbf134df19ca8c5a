//! Runs GitHub's unmodified runner for one job.
//!
//! The runner's job-started hook checks with the agent whether the job may run here. If the job is
//! rejected, the hook blocks instead of failing, because the runner would still execute steps with
//! `if: failure()`. The agent stops the runner instead.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use steading_base::blocking;
use steading_model::FailureClass;
use steading_proto::v1;
use steading_workflow::CacheMode;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, OnceCell, watch};
use tokio_util::sync::CancellationToken;

use super::container_hooks::ContainerHooks;
use super::hook_connection::{HookConnection, HookOutput, SOCKET};
use super::{
    RunnerAttempt, RunnerEnvironment, RunnerOutput, cancelled, not_prepared, wait_for_value,
};
use crate::actions::runtime_api::RuntimeApiAccess;
use crate::containers::listen_in;
use crate::exec::process_tree::{descendants, signal_all};
use crate::exec::workspace::Workspace;
use crate::github_runner_hooks::{
    CONTAINER_COMMAND, HookRequest, HookResult, NODE, REAL_NODE, SOCKET_VARIABLE, STARTED_COMMAND,
    Started,
};
use crate::network::JobNetwork;
use crate::process::Exit;
use crate::runner::JobEnd;
use crate::session::offered_job::Job;

/// The runner's binaries. The listener is started directly, because `run.sh` hides its exit code.
const LISTENER: &str = "bin/Runner.Listener";
const WORKER: &str = "bin/Runner.Worker";

/// The listener's exit code when GitHub rejects its version as too old.
const TOO_OLD: i32 = 7;

/// File name of the `stead` binary in the job's shared directory.
const PROGRAM: &str = "stead";

/// Maximum number of hook requests handled concurrently.
const REQUESTS_MAX: usize = 16;

/// Delays after sending SIGINT to the listener. After the first, the step's processes are also
/// interrupted, because the runner signals only the step's shell. After the grace period, all
/// processes are killed. The grace period is shorter during a shutdown.
const STEP_INTERRUPT_DELAY: Duration = Duration::from_millis(750);
const GRACE: Duration = Duration::from_secs(15);
const SHUTDOWN_GRACE: Duration = Duration::from_secs(3);

/// A copy of the `stead` binary that can be hard-linked into jobs. The original may be inaccessible
/// to job users, or replaced by an upgrade.
#[derive(Debug, Default)]
pub(in crate::session) struct HookBinary(OnceCell<PathBuf>);

/// The state for serving one runner's hook requests.
struct Hooks<'a> {
    hired: RunnerAttempt<'a>,
    job: &'a Job,
    workspace: &'a Workspace,
    network: &'a JobNetwork,
    cache_proxy_token: Option<&'a str>,
    /// Set by the first job-started request. Later ones are rejected, because the job itself could
    /// forge them.
    job_started: AtomicBool,
    /// Set once the job has been admitted.
    admission: OnceLock<RuntimeApiAccess>,
    refusal: watch::Sender<Option<JobEndKind>>,
    contained: Mutex<ContainerHooks<'a>>,
}

type JobEndKind = (FailureClass, String);

pub(super) async fn run(
    hired: RunnerAttempt<'_>,
    job: &Job,
    place: RunnerEnvironment<'_>,
    registration: v1::Registration,
) -> JobEnd {
    let prepared = async {
        let (variables, beside) =
            (prepare(hired, place.workspace).await?, place.supervisor.concurrent_handle().await);
        let (_, listener) = listen_in(place.workspace, SOCKET)?;
        io::Result::Ok((variables, listener, beside.map_err(io::Error::other)?))
    };
    let (mut variables, listener, beside) = match prepared.await {
        Ok(prepared) => prepared,
        Err(error) => return not_prepared(&error),
    };
    variables.push(("ACTIONS_RUNNER_INPUT_JITCONFIG".to_owned(), registration.config.clone()));
    // The job's steps are unknown, so start the cache proxy now and give steps only its address.
    // Errors are ignored, because the job also works without the proxy.
    let (cache_proxy, network) = (place.cache_proxy, place.network);
    let expose = |address: SocketAddr, _| network.forward_host_port(address.port());
    let door = async { cache_proxy?.open(expose).await.ok() }.await;
    variables.extend(door.iter().flat_map(|door| door.variables()));
    let argv = vec![place.root().join(LISTENER).to_string_lossy().into_owned(), "run".to_owned()];
    let command = place.command(argv, variables);
    let RunnerEnvironment { supervisor, containers, workspace, environment, .. } = place;
    let hooks = Hooks {
        hired,
        job,
        workspace,
        network,
        cache_proxy_token: door.map(|door| door.token.as_str()),
        job_started: AtomicBool::new(false),
        admission: OnceLock::new(),
        refusal: watch::Sender::new(None),
        contained: Mutex::new(ContainerHooks::new(containers, workspace, beside, environment)),
    };
    let (lease, tree) = (supervisor.lease(), supervisor.id().map(|id| Pid::from_raw(id as i32)));
    let (has_job, result) = (AtomicBool::new(false), watch::Sender::new(None));
    let mut said = RunnerOutput::new(hired.logs, &registration.config, |line: &str| {
        // A job's name could imitate the completion message. Skip the start line, which contains
        // the name, and parse the completion line from its end.
        if line.contains("Z: Running job: ") && !has_job.swap(true, Ordering::Relaxed) {
            return;
        }
        if let Some((_, it)) = line.rsplit_once(" completed with result: ") {
            result.send_replace(Some(it.to_owned()));
        }
    });
    let (interrupt, why) = (CancellationToken::new(), OnceLock::new());
    let ending = async {
        let is_at_work =
            || hooks.job_started.load(Ordering::Relaxed) || !find(tree, WORKER).is_empty();
        // Stop a runner that does not exit after its job, because it could occupy the slot for
        // days.
        let lingers = async {
            let result = wait_for_value(&result).await;
            tokio::time::sleep(Duration::from_millis(hired.spec.idle_ms.unwrap_or_default())).await;
            match result.starts_with("Succeeded") {
                true => JobEnd::empty(),
                false => JobEnd::failed(
                    FailureClass::User,
                    format!("the runner did not exit after its job finished with result {result}"),
                ),
            }
        };
        let _ = why.set(tokio::select! {
            end = lingers => end,
            () = hired.wait_for_cancel() => hired.stopped(),
            (class, message) = wait_for_value(&hooks.refusal) => JobEnd { lost: class.is_infrastructure(), ..JobEnd::failed(class, message) },
            end = hired.enforce_timeouts(job, is_at_work) => end,
        });
        // Signal only the listener, which then notifies GitHub and starts no further step.
        signal_all(&find(tree, LISTENER), Signal::SIGINT);
        tokio::time::sleep(STEP_INTERRUPT_DELAY).await;
        if hooks.admission.get().is_some() {
            interrupt.cancel();
        }
        tokio::time::sleep(if hired.held.is_leaving() { SHUTDOWN_GRACE } else { GRACE }).await;
        // Ignore errors: the future that runs the listener reports a lost supervisor.
        let _ = lease.fence().await;
        std::future::pending::<()>().await;
    };
    let (over, hooks) = (CancellationToken::new(), &hooks);
    let runner = async {
        let _over = over.clone().drop_guard();
        tokio::select! {
            exit = supervisor.run(command, &mut said, &interrupt) => exit,
            () = ending => unreachable!("it waits for ever"),
        }
    };
    // Finish the requests in progress, so that the containers they created can be removed.
    let serve = async {
        let mut asked = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = over.cancelled() => break,
                Some(()) = asked.next() => (),
                came = listener.accept(), if asked.len() < REQUESTS_MAX => match came {
                    Ok((stream, _)) => asked.push(hooks.handle_connection(stream, &over)),
                    // The process has probably run out of file descriptors.
                    Err(_) => tokio::time::sleep(STEP_INTERRUPT_DELAY).await,
                },
            }
        }
        while asked.next().await.is_some() {}
    };
    let (exit, ()) = tokio::join!(runner, serve);
    let last = std::mem::take(&mut said.last);
    drop(said);
    let result = result.send_replace(None);
    match (why.into_inner(), exit, result.as_deref()) {
        // The job succeeded, so a stop request came too late to matter.
        (_, Ok(exit), Some("Succeeded" | "SucceededWithIssues")) if !exit.fenced => JobEnd::empty(),
        (Some(end), ..) => end,
        (None, Ok(Exit { code: Some(TOO_OLD), .. }), _) => {
            let why = "GitHub rejected this runner version as too old; provide a newer one with \
                       `stead bridge runner`";
            JobEnd::failed(FailureClass::Config, why.to_owned())
        }
        (None, Ok(exit), Some("Canceled")) if exit.succeeded() => {
            cancelled("cancelled on GitHub".into())
        }
        (None, Ok(exit), Some(_)) if exit.succeeded() => {
            JobEnd::failed(FailureClass::User, "the job failed; see its log on GitHub".to_owned())
        }
        (None, exit, _) => hired.outcome(exit, has_job.into_inner(), &last),
    }
}

impl Hooks<'_> {
    /// Handles one hook connection. `over` is cancelled when the runner has exited.
    async fn handle_connection(&self, stream: UnixStream, over: &CancellationToken) {
        let Some(Ok((asker, question))) =
            over.run_until_cancelled(HookConnection::read_request(stream)).await
        else {
            return;
        };
        let (told, gone) = (HookOutput::default(), over.child_token());
        let work = async {
            match (question, self.admission.get()) {
                (HookRequest::Started(started), _)
                    if !self.job_started.swap(true, Ordering::Relaxed) =>
                {
                    let refusal = match gone.run_until_cancelled(self.admit(started)).await {
                        Some(Ok(notice)) => {
                            self.cache_proxy_token
                                .iter()
                                .for_each(|it| told.line(&format!("::add-mask::{it}")));
                            told.line(&notice);
                            return HookResult::default();
                        }
                        Some(Err(refusal)) => refusal,
                        None => {
                            (FailureClass::User, "the job ended before it was admitted".to_owned())
                        }
                    };
                    let end = told.error(&refusal.1);
                    self.refusal.send_replace(Some(refusal));
                    end
                }
                (HookRequest::Action { token, results }, Some(admission)) => {
                    let variables = admission.proxy_for_github(&token, &results);
                    HookResult { code: 0, answer: serde_json::json!(variables) }
                }
                (HookRequest::Container { input, services }, Some(admission)) => {
                    ContainerHooks::handle(
                        &self.contained,
                        input,
                        services,
                        admission,
                        (&told, &gone),
                    )
                    .await
                }
                _ => HookResult { code: 1, ..HookResult::default() },
            }
        };
        asker.respond((&told, &gone), Box::pin(work)).await;
    }

    async fn admit(&self, started: Started) -> Result<String, JobEndKind> {
        let Started { repository, run_id, run_attempt, job, git_ref, base_ref, default_branch } =
            started;
        let (lease, r#ref) = (None, git_ref);
        let request = v1::BeginJobRequest {
            lease,
            repository,
            run_id,
            run_attempt,
            job,
            r#ref,
            base_ref,
            default_branch,
        };
        let notice = self.hired.begin(request).await.map_err(|status| {
            let why = match crate::cluster::connect::is_transient(&status) {
                true => format!(
                    "cannot verify which workflow run this job belongs to: {}",
                    status.message()
                ),
                false => status.message().to_owned(),
            };
            (FailureClass::User, why)
        })?;
        let RunnerAttempt { agent, held, .. } = self.hired;
        let admitted = agent
            .results
            .register_job(held.lease, self.job.blobs.clone(), CacheMode::Write, |_| None)
            .await;
        let why = |error| {
            (
                FailureClass::AgentLost,
                format!("cannot start the cache and artifact service for actions: {error}"),
            )
        };
        let access = admitted.map_err(why)?;
        access.set_layout(self.workspace);
        self.network.forward_host_port(access.port()).await.map_err(why)?;
        let _ = self.admission.set(access);
        Ok(notice)
    }
}

/// Returns the descendants of `tree` that run `program`, as a binary or as a script.
fn find(tree: Option<Pid>, program: &str) -> Vec<Pid> {
    let runs = |pid: &Pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.split(|byte| *byte == 0).take(2).any(|word| word.ends_with(program.as_bytes()))
    };
    tree.into_iter().flat_map(descendants).filter(runs).collect()
}

/// Installs the hooks, and replaces the runner's `node` binaries with the wrapper. This happens
/// before any of the job's code runs. Returns the environment variables that configure the hooks.
async fn prepare(
    hired: RunnerAttempt<'_>,
    workspace: &Workspace,
) -> io::Result<Vec<(String, String)>> {
    let data_dir = hired.agent.config.data_dir.clone();
    let owner = workspace.keeper();
    let copy = || async {
        blocking(move || copy_program(&data_dir, owner)).await.map_err(io::Error::other)?
    };
    let (program, workspace) =
        (hired.agent.program.0.get_or_try_init(copy).await?.clone(), workspace.clone());
    let prepare = move || {
        make_listable(&workspace)?;
        fs::hard_link(&program, workspace.host_path(&workspace.shared_file(PROGRAM)))?;
        for external in fs::read_dir(workspace.dir().join("externals")).into_iter().flatten() {
            let node = external?.path().join("bin").join(NODE);
            // Skip the musl builds. They run only in containers, where the agent sets their
            // variables directly.
            if !node.to_string_lossy().ends_with("_alpine/bin/node")
                && node.symlink_metadata().is_ok()
            {
                fs::rename(&node, node.with_file_name(REAL_NODE))?;
                fs::hard_link(&program, node)?;
            }
        }
        let ours = format!("\"${{0%/*}}/{PROGRAM}\"");
        let started = format!("{ours} {STARTED_COMMAND} && exit\nexec sleep 2147483647\n");
        let started = workspace.put_shared("job-started.sh", started.as_bytes(), false)?;
        let container = format!("exec {ours} {CONTAINER_COMMAND}\n");
        let container = workspace.put_shared("container.sh", container.as_bytes(), false)?;
        let paths = [
            ("ACTIONS_RUNNER_HOOK_JOB_STARTED", started),
            ("ACTIONS_RUNNER_CONTAINER_HOOKS", container),
            (SOCKET_VARIABLE, workspace.shared_file(SOCKET)),
        ];
        let paths = paths.map(|(name, path)| (name, path.to_string_lossy().into_owned()));
        let flags =
            ["RUNNER_ALLOW_RUNASROOT", "ACTIONS_RUNNER_RETURN_VERSION_DEPRECATED_EXIT_CODE"];
        let all = paths.into_iter().chain(flags.map(|name| (name, "1".to_owned())));
        Ok(all.map(|(name, value)| (name.to_owned(), value)).collect())
    };
    blocking(prepare).await.map_err(io::Error::other)?
}

/// GitHub's runner 2.324.0 refuses to start unless it can list every directory above its own. If
/// the job sees the machine's real paths, these are the slot's directory, the parent directory of
/// all slots, and the agent's directory. None of the names in them is secret. This function blocks.
fn make_listable(workspace: &Workspace) -> io::Result<()> {
    if workspace.user().is_some() && !workspace.has_constant_paths() {
        for (folder, mode) in workspace.root().ancestors().skip(1).zip([0o750, 0o755, 0o755]) {
            fs::set_permissions(folder, fs::Permissions::from_mode(mode))?;
        }
        // If the path lies under the job's private `/tmp`, recreate its ancestors there.
        let way = workspace.root().ancestors().filter(|it| !it.ends_with("tmp"));
        for folder in way.filter_map(|it| Some(workspace.host_path(it)).filter(|own| own != it)) {
            fs::create_dir_all(&folder)?;
            fs::set_permissions(folder, fs::Permissions::from_mode(0o755))?;
        }
    }
    Ok(())
}

/// Copies the running binary into the data directory. All jobs share the copy, so it gets an
/// `owner` that no job can become. This function blocks.
fn copy_program(data_dir: &Path, owner: Option<u32>) -> io::Result<PathBuf> {
    let mut copy = tempfile::NamedTempFile::new_in(data_dir)?;
    io::copy(&mut fs::File::open("/proc/self/exe")?, copy.as_file_mut())?;
    std::os::unix::fs::fchown(copy.as_file(), owner, None)?;
    copy.as_file().set_permissions(fs::Permissions::from_mode(0o555))?;
    let path = data_dir.join("hooks");
    copy.into_temp_path().persist(&path)?;
    Ok(path)
}
