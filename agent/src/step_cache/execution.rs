//! Observes one execution of a step, and turns the record into a result that can be stored.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;

use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use steading_base::if_exists;
use steading_cas::Store;

use steading_model::DigestFunction;
use steading_observe::{Finished, Program, Session};
use tokio_util::sync::CancellationToken;

use super::capture::capture;
use super::comparison::Comparison;
use super::eligibility::{check_execution, check_inputs};
use super::entries::Publication;
use super::inspector::Inspector;
use super::path_tree::Difference;
use super::recorder::Recorder;
use super::selection::Selection;
use super::stored_result::StepResult;
use super::trace::{Observed, PathSet, Trace};
use super::{Ended, Uncacheable, cannot_store, in_parallel, to_json};
use crate::exec::spawn::{THIS_PROGRAM, candidates};
use crate::mask::SecretScanner;
use crate::process::Command;

/// The file name of the Unix socket on which the agent accepts the launcher's connection.
const SOCKET: &str = "observer.sock";

/// Maximum length of a Unix socket's path, in bytes.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// A failed step's changes are shared with waiting jobs only if they total at most this many bytes.
/// Each changed path adds [`ENTRY_BYTES`] to the total.
const SHARED_FAILURE_BYTES_MAX: u64 = 16 << 20;
const ENTRY_BYTES: u64 = 4 << 10;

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
    /// True if the step's program could not be started.
    pub(super) is_not_started: bool,
    /// The workspace changes that were undone because `outputs` does not select them.
    pub(super) discarded: io::Result<Vec<String>>,
    /// The paths that `inputs` hid and that the step looked for.
    pub(super) sought: Vec<String>,
}

/// An execution whose result is in the local store.
pub(super) struct Stored {
    pub(super) result: StepResult,
    pub(super) publication: Publication,
    /// See [`Snapshot::existing`](super::trace::Snapshot::existing).
    pub(super) existing_inputs: blake3::Hash,
}

impl Execution {
    /// Starts an observation session, and returns the launcher command to run in place of the
    /// step's command. `has_problem` is cancelled as soon as the step turns out to be uncacheable.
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
            Some(problem) if selection.is_none() && !recorder.is_complete => Err(problem.clone()),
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
    /// Whether the step's changes are small enough to share with waiting jobs although it failed.
    pub(super) fn is_small(&self) -> bool {
        let size = |it: &Difference| it.after.stat().map_or(0, |stat| stat.size) + ENTRY_BYTES;
        let bytes = |it: &Comparison| it.differences.iter().map(size).sum::<u64>();
        self.comparison.as_ref().is_ok_and(|it| bytes(it) <= SHARED_FAILURE_BYTES_MAX)
    }

    /// Writes the result and its trace to the local store. This blocks.
    pub(super) fn save(
        self,
        store: &Store,
        agent: &str,
        ended: Ended,
    ) -> Result<Stored, Uncacheable> {
        let Self { inspector, recorder, comparison, scanner, took, .. } = self;
        let comparison = recorder.problem.clone().map_or(comparison, Err)?;
        check_execution(&inspector, &recorder, &comparison, &ended, &scanner)?;
        let is_online = recorder.is_online;
        let (set, observed) = dependencies(&inspector, recorder, &comparison)?;
        check_inputs(&inspector, &set, &observed, &comparison.temporary, is_online)?;
        let (snapshot, path_set) = (set.snapshot(&inspector, &observed)?, set.id());
        let inputs = (&set.paths[..], &observed[..]);
        let (manifest, contents) =
            capture(&inspector, store, &comparison, inputs, snapshot.write_orders)?;
        drop((comparison, observed));

        let trace = to_json(&Trace { set, summaries: snapshot.summaries });
        let trace = store.put(DigestFunction::Blake3, &trace).map_err(|it| cannot_store(&it))?;
        let Ended { exit, log, effects, .. } = ended;
        let (exit_code, log) = (exit.code.unwrap_or_default(), log.unwrap_or_default().into());
        let result = StepResult { exit_code, log, effects, manifest };
        let saved = result.save(store, &contents, (agent, took))?;
        let blobs = [&contents[..], &saved.blobs, &[trace]].concat();
        inspector.request.history.stored.add(scanner, blobs);
        let publication = Publication { result: saved, snapshot: snapshot.hash, path_set, trace };
        Ok(Stored { result, publication, existing_inputs: snapshot.existing })
    }

    /// Returns why the step is uncacheable, if the recorder has found a reason.
    pub(super) fn problem(&self) -> Option<Uncacheable> {
        self.recorder.problem.clone()
    }

    /// Computes [`Stored::existing_inputs`] for a result that is not stored. This blocks.
    pub(super) fn existing_inputs(self) -> Option<blake3::Hash> {
        let Self { inspector, recorder, comparison, .. } = self;
        let comparison =
            comparison.ok().filter(|it| recorder.is_complete && it.interference.is_none())?;
        let (set, observed) = dependencies(&inspector, recorder, &comparison).ok()?;
        Some(set.snapshot(&inspector, &observed).ok()?.existing)
    }
}

/// Returns what the step depended on, and the state of each path from before the step.
fn dependencies(
    inspector: &Inspector,
    recorder: Recorder,
    comparison: &Comparison,
) -> io::Result<(PathSet, Vec<Observed>)> {
    let Recorder { tree, closed, sees_processes, has_slept, mentions, .. } = recorder;
    let (paths, observed) = comparison.inputs(inspector, &tree)?;
    drop(tree);
    inspector.memo.save();
    let read = observed.iter().filter_map(|it| Some(it.contents?.mentions));
    let produced = in_parallel(&comparison.unscanned, |path| Ok(inspector.mentions(path)))?;
    let mentions = read.chain(produced).fold(mentions, |all, bits| all | bits);
    let variables = inspector.variables.mentioned(mentions).map(|(name, _)| name.clone());
    let set = PathSet {
        paths,
        variables: variables.collect(),
        closed: closed.into_iter().collect(),
        sees_processes: sees_processes || has_slept,
    };
    Ok((set, observed))
}

/// Binds a Unix socket that only its owner can use. Binding through `/proc/self/fd` avoids the
/// limit on the length of socket paths.
fn listen(socket: &Path) -> io::Result<UnixListener> {
    if_exists(fs::remove_file(socket))?;
    let dir = File::open(socket.parent().unwrap_or(socket))?;
    let listener = UnixListener::bind(format!("/proc/self/fd/{}/{SOCKET}", dir.as_raw_fd()))?;
    fs::set_permissions(socket, Permissions::from_mode(0o600))?;
    Ok(listener)
}
