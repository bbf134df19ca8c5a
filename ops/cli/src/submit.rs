//! `stead submit`: submits a workflow to a farm. Other CI systems call this command with `--wait`.

mod forks;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use steading_agent::ActionSource;
use steading_cas::source::Source;
use steading_cas::{Blobs, BlobsError, Store, StoreError, StoreOptions};
use steading_pipeline::event::NoMatch;
use steading_proto::v1;

use crate::args;
use crate::connect::{AWAY_MAX, FIRST_ANSWER_MAX, failure, is_hopeless};
use crate::context;
use crate::coordinators::{Coordinators, with_blobs};
use crate::exit::{Ended, Failure};
use crate::follow::{self, Options};
use crate::out;
use crate::out::tell_line;
use crate::played;
use crate::played::Event;
use crate::projects::Wanted;
use crate::screen::{Screen, Stream};
use crate::signals::Signals;
use crate::states::STATE;
use crate::submission::{self, Prepared};
use crate::text::clean;
use crate::watch::fetch_and_conclude;

/// After an interrupt, how long to wait for the response to a pending submission, so that the new
/// run can be cancelled.
const LEAVE_MAX: Duration = Duration::from_secs(10);

/// A progress message is printed if an operation takes longer than this.
const SILENT_MAX: Duration = Duration::from_secs(10);

const UNANSWERED: &str = "still waiting for the farm: it may have no leader, or its object store \
    may be unavailable; check `stead cluster status` and the coordinator logs";
const UNREAD: &str = "still reading the source directory";
const UNSENT: &str = "still uploading the source; if it is small, the farm is busy with other \
    transfers or its object store is unavailable; check `stead status`";

/// Size limit of the local snapshot cache, in bytes. The cache lets the next submission read only
/// the files that changed.
const STORE_BYTES_MAX: u64 = 10 << 30;

/// Submits the workflow. With `--wait`, follows the run until it finishes.
///
/// # Errors
///
/// [`Failure`] if the workflow is invalid, or if the farm is unreachable or rejects the request.
pub(crate) async fn run(mut args: args::Submit) -> Result<Ended, Failure> {
    let started = Instant::now();
    let farm = context::require(&args.farm)?;
    if !matches!(args.trust, Some(args::Trust::Foreign))
        && let Some(reason) = forks::distrust(args.trust)
    {
        tell_line!("note: submitting with `--trust foreign`: {reason}");
        args.trust = Some(args::Trust::Foreign);
    }
    let event =
        Event { name: args.event.clone(), payload: args.event_payload.clone(), is_played: false };
    let mut prepared = submission::prepare(&args.submission, &event, &[ActionSource::github()])?;
    prepared.take_actor_of_ci();
    let mut signals = Signals::catch()?;
    let coordinators = &farm.coordinators;
    let note = prepared.found.source.join(STATE).join(crate::local::SUBMITTED_TO);

    let (triggers, given) = (prepared.triggers.clone(), prepared.payload());
    let request = tokio::select! {
        tree = upload(&mut prepared, coordinators, &args) => prepared.with_source(&tree?),
        () = signals.next() => return Ok(Ended::Interrupted),
    };
    // Submitting from any branch is normal. Warn only about a wrong event or a missing tag, because
    // steps would then lack data that they read.
    if let Some(why) = played::not_started(&request, &given, &triggers, None)
        && (args.event.is_some() || matches!(why, NoMatch::Event(_) | NoMatch::NoTag(_)))
    {
        let (file, why) = (clean(&request.file), why.to_string());
        tell_line!(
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
    let submitted =
        told(coordinators, UNANSWERED, submission::submit(coordinators, &request, AWAY_MAX));
    tokio::pin!(submitted);
    // After a signal, wait for the response and cancel the run. Exiting immediately could leave a
    // run that the user does not know about.
    let id = tokio::select! {
        id = &mut submitted => id?,
        () = signals.next() => {
            tell_line!(
                "waiting for the farm to respond before cancelling the run; \
                 press Ctrl-C again to exit now"
            );
            let left = async {
                tokio::select! {
                    () = signals.next() => (),
                    () = tokio::time::sleep(LEAVE_MAX) => (),
                }
            };
            tokio::select! {
                id = &mut submitted => follow::cancel(coordinators, id?, "interrupted", false).await?,
                () = left => eprintln!("the farm did not respond; the run may have started"),
            }
            return Ok(Ended::Interrupted);
        }
    };
    // Record the farm, so that later commands without farm options use this farm instead of the
    // local runs.
    let _ = std::fs::write(note, &farm.name);
    let json = args.submission.json;
    if !args.wait {
        if json {
            out::line(crate::summary::going(id, &farm.arguments, &["watch", "cancel"]))?;
        } else {
            out::line(id)?;
        }
        return Ok(Ended::Success);
    }
    let mut screen = Screen::plain(if json { Stream::Stderr } else { Stream::Stdout });
    screen.line(format!("{id} on {}", farm.name));
    let options = Options {
        // Stream the full logs, because users read them in the calling CI system.
        verbose: true,
        cancel_on_signal: true,
        json: args.submission.json,
        asked: format!("{} {id}", farm.arguments),
    };
    let blobs = coordinators.blobs();
    let followed = coordinators.clone();
    let mut over =
        follow::follow(followed, blobs.clone(), id, options, &mut screen, &mut signals).await?;
    let dir = args.artifacts.as_deref();
    fetch_and_conclude((coordinators, &blobs), dir, (&screen, &mut over), started).await?;
    Ok(over.ended())
}

/// Awaits `work`, and prints `what` if the work is slow. Prints nothing if the client has never
/// connected or has already reported an outage.
async fn told<T>(farm: &Coordinators, what: &str, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    match tokio::time::timeout(SILENT_MAX, &mut work).await {
        Ok(done) => done,
        Err(_) if farm.connection() == 0 || crate::connect::has_said_why() => work.await,
        Err(_) => {
            eprintln!("{what}");
            work.await
        }
    }
}

/// Snapshots the source tree and uploads the blobs that the farm does not have yet.
async fn upload(
    prepared: &mut Prepared,
    coordinators: &Coordinators,
    args: &args::Submit,
) -> Result<Source, Failure> {
    let is_foreign = matches!(args.trust, Some(args::Trust::Foreign));
    let wanted = Wanted { is_foreign, is_part: args.submission.is_part() };
    let opened = crate::projects::open(coordinators, &args.submission.project, Some(wanted));
    let space = told(coordinators, UNANSWERED, opened).await?;
    let dir = &prepared.found.source;
    // Use a subdirectory of `--cache-dir`, because the state directory gets a `.gitignore` and
    // `--cache-dir` may contain other files.
    let named = args.cache_dir.as_ref().map(|dir| dir.join(STATE));
    if let Some(named) = &named {
        let made = crate::local::make_state(named);
        made.with_context(|| format!("cannot use `{}`", named.display()))
            .map_err(Failure::of_named)?;
    }
    let place = Place::new(&named.unwrap_or_else(|| dir.join(STATE)))?;
    let store = place.store().map_err(anyhow::Error::from)?;
    let taken = told(coordinators, UNREAD, prepared.take(store.clone(), place.path())).await?;
    // The local store has no namespaces. It belongs to this user and is shared by all farms and
    // projects.
    let remote = coordinators.uploads(space.to_string()).resuming();
    let blobs = Blobs::Tiered { local: store, remote };
    for root in [Some(taken.root), taken.repository].into_iter().flatten() {
        let uploaded = with_blobs(FIRST_ANSWER_MAX, || blobs.upload_tree(&root));
        match told(coordinators, UNSENT, uploaded).await {
            Err(BlobsError::Remote(status))
                if status.code() == tonic::Code::Unavailable || is_hopeless(&status) =>
            {
                return Err(failure("upload the source to the farm", *status));
            }
            uploaded => uploaded.context("cannot upload the source to the farm")?,
        };
    }
    Ok(taken)
}

/// The directory of the local snapshot cache. This is normally inside the state directory. If that
/// directory is locked or read-only, a temporary directory is used instead.
#[derive(Debug)]
enum Place {
    Kept { path: std::path::PathBuf, _lock: Flock<std::fs::File> },
    Passing(tempfile::TempDir),
}

impl Place {
    fn new(state: &Path) -> Result<Self, Failure> {
        let path = state.join("submit");
        match Self::kept(&path) {
            Ok(lock) => Ok(Self::Kept { path, _lock: lock }),
            Err(error) => {
                tracing::debug!(path = %path.display(), %error, "cannot use the upload cache");
                Ok(Self::Passing(tempfile::tempdir()?))
            }
        }
    }

    fn kept(path: &Path) -> std::io::Result<Flock<std::fs::File>> {
        crate::local::make_state(path.parent().unwrap_or(path))?;
        std::fs::create_dir_all(path)?;
        let file = std::fs::File::create(path.join("LOCK"))?;
        Flock::lock(file, FlockArg::LockExclusiveNonblock)
            .map_err(|(_, errno): (_, Errno)| std::io::Error::from(errno))
    }

    /// Opens the blob store with eviction disabled, because every blob of the snapshot must stay
    /// available until it is uploaded. The snapshot fails if the disk is too small.
    fn store(&self) -> Result<Store, StoreError> {
        let options = StoreOptions { bytes_max: STORE_BYTES_MAX, durable: false };
        Ok(Store::open(&self.path().join("cas"), options)?.keeping())
    }

    fn path(&self) -> &Path {
        match self {
            Self::Kept { path, .. } => path,
            Self::Passing(dir) => dir.path(),
        }
    }
}

#[cfg(test)]
mod tests {
    use steading_model::DigestFunction;

    use super::*;

    #[test]
    fn a_second_process_takes_the_tree_elsewhere() {
        let dir = tempfile::tempdir().unwrap();
        let first = Place::new(dir.path()).unwrap();
        let second = Place::new(dir.path()).unwrap();
        assert!(first.path().starts_with(dir.path()));
        assert!(!second.path().starts_with(dir.path()));
        drop(first);
        assert!(Place::new(dir.path()).unwrap().path().starts_with(dir.path()));
    }

    #[test]
    fn no_file_takes_the_place_of_another_one_of_the_same_tree() {
        let dir = tempfile::tempdir().unwrap();
        let store = Place::new(dir.path()).unwrap().store().unwrap();
        store.wait_scanned();
        let first = store.put(DigestFunction::Blake3, b"first").unwrap();
        store.make_room(u64::MAX);
        assert!(store.contains(DigestFunction::Blake3, &first));
    }
}
