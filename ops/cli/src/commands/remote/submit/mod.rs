//! `stead submit`: submits a workflow to a farm. Other CI systems call this command with `--wait`.

mod fork_detection;
mod remote_workflows;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use steading_base::blocking;
use steading_cas::source::Source;
use steading_cas::{Blobs, BlobsError, Store, StoreError, StoreOptions};
use steading_proto::v1;
use steading_workflow::event::NoMatch;

use crate::args;
use crate::client::context;
use crate::client::coordinators::{Coordinators, retry_blob_operation};
use crate::client::errors_and_retries::{
    FIRST_RESPONSE_TIMEOUT, OUTAGE_TIMEOUT, is_permanent_connect_error, rpc_failure,
};
use crate::commands::inspect::watch::download_and_print_summary;
use crate::commands::setup::projects;
use crate::local_farm::state_dir::STATE_DIR;
use crate::progress::follow::{self, FollowOptions};
use crate::progress::screen::{Screen, Stream};
use crate::signals::Signals;
use crate::submission::synthetic_event;
use crate::submission::synthetic_event::Event;
use crate::submission::{self, PreparedSubmission};
use crate::ui::exit::{Failure, Outcome};
use crate::ui::output;
use crate::ui::output::eprintln_wrapped;
use crate::ui::text::clean;
use remote_workflows::RemoteWorkflows;

/// After an interrupt, how long to wait for the response to a pending submission, so that the new
/// run can be cancelled.
const INTERRUPTED_SUBMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A progress message is printed if an operation takes longer than this.
const SLOW_NOTICE_DELAY: Duration = Duration::from_secs(10);

const SLOW_FARM_NOTICE: &str = "still waiting for the farm: it may have no leader, or its object store \
    may be unavailable; check `stead cluster status` and the coordinator logs";
const SLOW_SNAPSHOT_NOTICE: &str = "still reading the source directory";
const SLOW_UPLOAD_NOTICE: &str = "still uploading the source; if it is small, the farm is busy with other \
    transfers or its object store is unavailable; check `stead status`";

/// Size limit of the local snapshot cache, in bytes. The cache lets the next submission read only
/// the files that changed.
const STORE_BYTES_MAX: u64 = 10 << 30;

/// Submits the workflow. With `--wait`, follows the run until it finishes.
///
/// # Errors
///
/// [`Failure`] if the workflow is invalid, or if the farm is unreachable or rejects the request.
pub(crate) async fn run(mut args: args::Submit) -> Result<Outcome, Failure> {
    let started = Instant::now();
    let farm = context::require(&args.farm)?;
    if !matches!(args.trust, Some(args::Trust::Foreign))
        && let Some(reason) = fork_detection::untrusted_reason(args.trust)
    {
        eprintln_wrapped!("note: submitting with `--trust foreign`: {reason}");
        args.trust = Some(args::Trust::Foreign);
    }
    let event = Event {
        name: args.event.clone(),
        payload: args.event_payload.clone(),
        is_simulated: false,
    };
    let mut prepared = prepare(&args, event, &farm.coordinators).await?;
    prepared.use_ci_actor();
    let mut signals = Signals::catch()?;
    let coordinators = &farm.coordinators;
    let note = prepared.found.source.join(STATE_DIR).join(crate::local_farm::SUBMITTED_TO_FILE);

    let (triggers, given) = (prepared.triggers.clone(), prepared.payload());
    let request = tokio::select! {
        tree = upload(&mut prepared, coordinators, &args) => prepared.with_source(&tree?),
        () = signals.next() => return Ok(Outcome::Interrupted),
    };
    // A branch that does not match the workflow's filters is normal and gets no warning, unless
    // `--event` was passed. A wrong event or a missing tag gets a warning, because steps would lack
    // data that they read.
    if let Some(why) = synthetic_event::trigger_mismatch(&request, &given, &triggers, None)
        && (args.event.is_some() || matches!(why, NoMatch::Event(_) | NoMatch::NoTag(_)))
    {
        let (file, why) = (clean(&request.file), why.to_string());
        eprintln_wrapped!(
            "warning: submitting {file} although this event would not trigger it: {}",
            clean(&why)
        );
    }
    let trust_max = match args.trust {
        None => v1::Trust::Unspecified,
        Some(args::Trust::Own) => v1::Trust::Own,
        Some(args::Trust::Foreign) => v1::Trust::Foreign,
    };
    let request = v1::SubmitRequest { trust_max: trust_max.into(), ..request };
    let submitted = with_slow_notice(
        coordinators,
        SLOW_FARM_NOTICE,
        submission::submit(coordinators, &request, OUTAGE_TIMEOUT),
    );
    tokio::pin!(submitted);
    // After a signal, wait for the response and cancel the run. Exiting immediately could leave a
    // run that the user does not know about.
    let id = tokio::select! {
        id = &mut submitted => id?,
        () = signals.next() => {
            eprintln_wrapped!(
                "waiting for the farm to respond before cancelling the run; \
                 press Ctrl-C again to exit now"
            );
            let left = async {
                tokio::select! {
                    () = signals.next() => (),
                    () = tokio::time::sleep(INTERRUPTED_SUBMIT_TIMEOUT) => (),
                }
            };
            tokio::select! {
                id = &mut submitted => follow::cancel(coordinators, id?, "interrupted", false).await?,
                () = left => eprintln!("the farm did not respond; the run may have started"),
            }
            return Ok(Outcome::Interrupted);
        }
    };
    // Record the farm, so that later commands without farm options use this farm instead of the
    // local runs.
    let _ = std::fs::write(note, &farm.name);
    let json = args.submission.json;
    if !args.wait {
        if json {
            output::line(crate::progress::run_summary::in_progress_json(
                id,
                &farm.arguments,
                &["watch", "cancel"],
            ))?;
        } else {
            output::line(id)?;
        }
        return Ok(Outcome::Success);
    }
    let mut screen = Screen::plain(if json { Stream::Stderr } else { Stream::Stdout });
    screen.line(format!("{id} on {}", farm.name));
    let options = FollowOptions {
        // Stream the full logs, because users read them in the calling CI system.
        verbose: true,
        cancel_on_signal: true,
        json: args.submission.json,
        run_args: format!("{} {id}", farm.arguments),
    };
    let blobs = coordinators.blobs();
    let followed = coordinators.clone();
    let mut over =
        follow::follow(followed, blobs.clone(), id, options, &mut screen, &mut signals).await?;
    let dir = args.artifacts.as_deref();
    download_and_print_summary((coordinators, &blobs), dir, (&screen, &mut over), started).await?;
    Ok(over.outcome())
}

/// Reads the workflow, and fetches the reusable workflows that it calls.
async fn prepare(
    args: &args::Submit,
    event: Event,
    coordinators: &Coordinators,
) -> Result<PreparedSubmission, Failure> {
    let options = args.submission.clone();
    let remote =
        RemoteWorkflows::new(coordinators.clone(), options.project.clone(), args.sources.clone());
    let prepared = blocking(move || {
        submission::prepare_with(&options, &event, &|name| Some(remote.fetch(name)))
            .map_err(|failure| remote.farm_failure().unwrap_or(failure))
    });
    prepared.await.map_err(anyhow::Error::from)?
}

/// Awaits `work`, and prints `what` if the work is slow. Prints nothing if the client has never
/// connected or has already reported an outage.
async fn with_slow_notice<T>(farm: &Coordinators, what: &str, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    match tokio::time::timeout(SLOW_NOTICE_DELAY, &mut work).await {
        Ok(done) => done,
        Err(_)
            if farm.connection() == 0
                || crate::client::errors_and_retries::has_reported_outage() =>
        {
            work.await
        }
        Err(_) => {
            eprintln!("{what}");
            work.await
        }
    }
}

/// Snapshots the source tree and uploads the blobs that the farm does not have yet.
async fn upload(
    prepared: &mut PreparedSubmission,
    coordinators: &Coordinators,
    args: &args::Submit,
) -> Result<Source, Failure> {
    let opened = projects::open(coordinators, &args.submission.project);
    let project = with_slow_notice(coordinators, SLOW_FARM_NOTICE, opened).await?;
    // A project without runs or settings may have been created by a typo.
    if project.runs == 0 && !project.configured {
        projects::warn_possible_typo(&project.name);
    }
    let dir = &prepared.found.source;
    // Use a subdirectory of `--cache-dir`. The cache gets a `.gitignore` that ignores everything,
    // which must not hide the user's other files.
    let named = args.cache_dir.as_ref().map(|dir| dir.join(STATE_DIR));
    if let Some(named) = &named {
        let made = crate::local_farm::create_state_dir(named);
        made.with_context(|| format!("cannot use `{}`", named.display()))
            .map_err(Failure::from_user_path)?;
    }
    let cache = SnapshotCache::new(&named.unwrap_or_else(|| dir.join(STATE_DIR)))?;
    let store = cache.store().map_err(anyhow::Error::from)?;
    let taken = with_slow_notice(
        coordinators,
        SLOW_SNAPSHOT_NOTICE,
        prepared.snapshot_source(store.clone(), cache.path()),
    )
    .await?;
    // Only the remote store is scoped to the project. The local store belongs to this user and is
    // shared by all farms and projects.
    let remote = coordinators.uploads(project.space().to_string()).resuming();
    let blobs = Blobs::Tiered { local: store, remote };
    for root in [Some(taken.root), taken.repository].into_iter().flatten() {
        let uploaded = retry_blob_operation(FIRST_RESPONSE_TIMEOUT, || blobs.upload_tree(&root));
        match with_slow_notice(coordinators, SLOW_UPLOAD_NOTICE, uploaded).await {
            Err(BlobsError::Remote(status))
                if status.code() == tonic::Code::Unavailable
                    || is_permanent_connect_error(&status) =>
            {
                return Err(rpc_failure("upload the source to the farm", *status));
            }
            uploaded => uploaded.context("cannot upload the source to the farm")?,
        };
    }
    Ok(taken)
}

/// The directory of the local snapshot cache. This is normally inside the state directory. If that
/// directory is locked or read-only, a temporary directory is used instead.
#[derive(Debug)]
enum SnapshotCache {
    Persistent { path: std::path::PathBuf, _lock: Flock<std::fs::File> },
    Temporary(tempfile::TempDir),
}

impl SnapshotCache {
    fn new(state: &Path) -> Result<Self, Failure> {
        let path = state.join("submit");
        match Self::lock_persistent(&path) {
            Ok(lock) => Ok(Self::Persistent { path, _lock: lock }),
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "cannot use the upload cache");
                Ok(Self::Temporary(tempfile::tempdir()?))
            }
        }
    }

    fn lock_persistent(path: &Path) -> std::io::Result<Flock<std::fs::File>> {
        crate::local_farm::create_state_dir(path.parent().unwrap_or(path))?;
        std::fs::create_dir_all(path)?;
        let file = std::fs::File::create(path.join("LOCK"))?;
        Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .map_err(|(_, errno): (_, Errno)| std::io::Error::from(errno))
    }

    /// Opens the blob store with eviction disabled, because every blob of the snapshot must stay
    /// available until it is uploaded. The snapshot fails if the disk is too small.
    fn store(&self) -> Result<Store, StoreError> {
        let options = StoreOptions { bytes_max: STORE_BYTES_MAX, durable: false };
        Ok(Store::open(&self.path().join("cas"), options)?.pinning())
    }

    fn path(&self) -> &Path {
        match self {
            Self::Persistent { path, .. } => path,
            Self::Temporary(dir) => dir.path(),
        }
    }
}

#[cfg(test)]
mod tests {
    use steading_model::DigestFunction;

    use super::*;

    #[test]
    fn concurrent_submission_uses_a_temporary_cache() {
        let dir = tempfile::tempdir().unwrap();
        let first = SnapshotCache::new(dir.path()).unwrap();
        let second = SnapshotCache::new(dir.path()).unwrap();
        assert!(first.path().starts_with(dir.path()));
        assert!(!second.path().starts_with(dir.path()));
        drop(first);
        assert!(SnapshotCache::new(dir.path()).unwrap().path().starts_with(dir.path()));
    }

    #[test]
    fn snapshot_blobs_are_not_evicted_before_upload() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotCache::new(dir.path()).unwrap().store().unwrap();
        store.wait_scanned();
        let first = store.put(DigestFunction::Blake3, b"first").unwrap();
        store.free_space(u64::MAX);
        assert!(store.contains(DigestFunction::Blake3, &first));
    }
}
