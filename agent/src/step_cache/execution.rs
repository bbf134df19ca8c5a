//! Observes one execution of a step, and turns the record into a result that can be stored.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use steading_base::if_exists;
use steading_cas::Store;
use steading_cas::fs::name_encoding::to_os_name;
use steading_model::DigestFunction;
use steading_observe::{Finished, Program, Session};
use tokio_util::sync::CancellationToken;

use super::capture::capture;
use super::comparison::Comparison;
use super::entries::Publication;
use super::inspector::Inspector;
use super::recorder::Recorder;
use super::selection::Selection;
use super::stored_result::{StepResult, command_files};
use super::tee::LOG_BYTES_MAX;
use super::trace::{PathSet, Trace};
use super::{Ended, Uncacheable, cannot_store, to_json, variables};
use crate::exec::spawn::{THIS_PROGRAM, candidates};
use crate::mask::SecretScanner;
use crate::process::Command;

/// The shared file on which the agent waits for the step's launcher.
const SOCKET: &str = "observer.sock";

/// Maximum length of a Unix socket's path, in bytes.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// An execution that is being observed.
pub(super) struct Execution {
    inspector: Arc<Inspector>,
    selection: Option<Arc<Selection>>,
    session: Session<Recorder>,
    socket: PathBuf,
    /// The job's secrets at the start of the step.
    scanner: SecretScanner,
    started: Instant,
}

/// What is known about an execution after its processes have ended.
pub(super) struct Record {
    inspector: Arc<Inspector>,
    recorder: Recorder,
    comparison: Result<Comparison, Uncacheable>,
    scanner: SecretScanner,
    took: Duration,
    /// The step's program could not be started, so nothing has run.
    pub(super) is_not_started: bool,
    /// The workspace changes that were undone because `outputs` does not select them.
    pub(super) discarded: io::Result<Vec<String>>,
    /// The hidden paths that the step looked for.
    pub(super) sought: Vec<String>,
}

impl Execution {
    /// Starts to observe, and returns the command to run in place of the step's own.
    /// `has_problem` is cancelled as soon as it is clear that the result will not be stored.
    pub(super) fn start(
        inspector: Arc<Inspector>,
        selection: Option<Arc<Selection>>,
        has_problem: CancellationToken,
    ) -> io::Result<(Self, Command)> {
        let (workspace, command) = (&inspector.request.workspace, &inspector.request.command);
        let socket_in_job = workspace.shared_file(SOCKET).to_string_lossy().into_owned();
        if socket_in_job.len() > SOCKET_PATH_BYTES_MAX {
            return Err(io::Error::other("the path of the agent's data directory is too long"));
        }
        let socket = workspace.host_path(Path::new(&socket_in_job));
        let listener = listen(&socket)?;
        workspace.chown_to_job_user(&socket)?;

        let program = Program {
            argv: command.argv.clone(),
            env: command.env.clone(),
            candidates: command.argv.first().map_or_else(Vec::new, |it| candidates(it, command)),
        };
        let recorder = Recorder::new(Arc::clone(&inspector), selection.clone(), has_problem)?;
        let session = Session::start(listener, program, recorder)?;
        let argv = [THIS_PROGRAM, steading_observe::SUB_COMMAND, &socket_in_job].map(str::to_owned);
        let launcher = Command { argv: argv.into(), env: Vec::new(), ..command.clone() };
        let (scanner, started) = (inspector.request.secrets.search(), Instant::now());
        Ok((Self { inspector, selection, session, socket, scanner, started }, launcher))
    }

    /// Ends the observation, and undoes the changes outside `outputs`. This blocks.
    pub(super) fn finish(self) -> Record {
        let Self { inspector, selection, session, socket, scanner, started } = self;
        let took = started.elapsed();
        let Finished { observer: mut recorder, gap, not_started, survivors } = session.finish();
        let _ = fs::remove_file(socket);
        let survivor = survivors.first().map(|name| format!("the step left `{name}` running"));
        for reason in gap.into_iter().chain(survivor) {
            recorder.refuse(Uncacheable(reason));
        }
        let (selection, tree) = (selection.as_deref(), &mut recorder.tree);
        let comparison = match &recorder.problem {
            Some(problem) if selection.is_none() => Err(problem.clone()),
            _ => Comparison::of(&inspector, selection, tree).map_err(Uncacheable::from),
        };
        let discarded = match (selection, &comparison) {
            (Some(selection), Ok(it)) => selection.undo(&inspector.files, tree, &it.differences),
            (Some(_), Err(reason)) => Err(io::Error::other(reason.to_string())),
            (None, _) => Ok(Vec::new()),
        };
        let sought = selection.map(|it| it.sought(tree)).unwrap_or_default();
        let is_not_started = not_started.is_some();
        Record { inspector, recorder, comparison, scanner, took, is_not_started, discarded, sought }
    }
}

impl Record {
    /// Writes the result and its trace to the local store. This blocks.
    pub(super) fn save(
        self,
        store: &Store,
        agent: &str,
        Ended { exit, log, effects }: Ended,
    ) -> Result<(StepResult, Publication), Uncacheable> {
        let Self { inspector, recorder, comparison, scanner, took, .. } = self;
        let Recorder { tree, closed, sees_processes, problem, .. } = recorder;
        let (request, places) = (&inspector.request, &inspector.places);
        let refuse = |reason: &str| Err(Uncacheable(reason.to_owned()));
        let comparison = problem.map_or(comparison, Err)?;
        let Some(log) = log else {
            return refuse(&format!("the step's log exceeds {} MiB", LOG_BYTES_MAX >> 20));
        };
        if let Some(path) = &comparison.interference {
            let path = places.display(path);
            return refuse(&format!("another process changed {path} while the step ran"));
        } else if exit.out_of_memory.is_some() || exit.out_of_processes.is_some() {
            return refuse("the step ran out of memory or processes");
        } else if sees_processes && !request.is_alone {
            return refuse(
                "the step may interact with a process that an earlier step left running",
            );
        } else if let Some(endpoint) = closed.iter().find(|it| !request.sockets.is_closed(it)) {
            return refuse(&format!("another process listens on {endpoint}"));
        } else if !scanner.shares_results_with(&request.secrets.search()) {
            return refuse("the step masked a value with `add-mask`");
        } else if command_files(&effects)
            .into_iter()
            .chain([&log[..]])
            .any(|it| scanner.finds_in(it))
        {
            return refuse("the step's log or outputs contain a secret");
        }

        let (paths, observed) = comparison.inputs(&inspector, &tree)?;
        drop(tree);
        inspector.memo.save();
        let mut names = paths.iter().map(|it| &it.path).chain(&comparison.temporary);
        if names.any(|path| scanner.finds_in(to_os_name(path).as_bytes())) {
            return refuse("the step used a path that contains a secret");
        }
        let mentions =
            observed.iter().filter_map(|it| it.contents).fold(0, |all, it| all | it.mentions);
        let mut variables = Vec::new();
        for (name, value) in inspector.variables.mentioned(mentions) {
            if request.holds_secret(value) {
                return Err(variables::holds_secret(name));
            }
            variables.push(name.clone());
        }
        let (manifest, contents) = capture(&inspector, store, &comparison, (&paths, &observed))?;
        drop(comparison);

        let set =
            PathSet { paths, variables, closed: closed.into_iter().collect(), sees_processes };
        let (snapshot, path_set) = (set.snapshot(&inspector, &observed)?, set.id());
        drop(observed);
        let trace = to_json(&Trace { set, summaries: snapshot.summaries });
        let trace = store.put(DigestFunction::Blake3, &trace).map_err(|it| cannot_store(&it))?;
        let exit_code = exit.code.unwrap_or_default();
        let result = StepResult { exit_code, log: log.into(), effects, manifest };
        let saved = result.save(store, &contents, (agent, took))?;
        request.history.stored.add(scanner, [&contents[..], &saved.blobs, &[trace]].concat());
        Ok((result, Publication { result: saved, snapshot: snapshot.hash, path_set, trace }))
    }
}

/// Binds a socket that only its owner can use, at a path of any length.
fn listen(socket: &Path) -> io::Result<UnixListener> {
    if_exists(fs::remove_file(socket))?;
    let dir = File::open(socket.parent().unwrap_or(socket))?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))?;
    fs::set_permissions(socket, Permissions::from_mode(0o600))?;
    Ok(listener)
}
