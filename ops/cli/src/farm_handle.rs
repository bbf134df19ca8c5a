//! Connects a command to the farm whose runs the user means.
//!
//! The target is one of:
//!
//! - a remote farm, selected by options, environment variables or `stead login`
//! - a `stead run` in progress, reached through its Unix socket
//! - the state directory of a finished `stead run`, for which a coordinator is started in this
//!   process

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use steading_cas::{Blobs, BlobsError};
use steading_model::{JobId, RunId, Space};
use steading_planner::{LocalMachine, select_jobs};
use steading_proto::{Reason, v1};
use steading_workflow::job::JobResult;

use crate::args::FarmOrLocalArgs;
use crate::client::context::{self, SelectedFarm};
use crate::client::coordinators::{Coordinators, retry_blob_operation};
use crate::client::errors_and_retries::{FIRST_RESPONSE_TIMEOUT, Retries, rpc_failure};
use crate::client::services::{Pipelines, Service};
use crate::local_farm::state_dir::{STATE_DIR, candidate_state_dirs, find_state_dir};
use crate::local_farm::{self, LocalFarm};
use crate::ui::exit::Failure;
use crate::ui::pager_buffer::PagerBuffer;
use crate::ui::text::{clean, quoted_path};

/// A connection to a remote or local farm.
#[derive(Debug)]
pub struct FarmHandle {
    pub coordinators: Coordinators,
    pub blobs: Blobs,
    /// Options that a suggested command needs to select the same farm, such as
    /// ` --coordinator ENDPOINT`.
    pub farm_options: String,
    farm: Option<LocalFarm>,
}

impl From<SelectedFarm> for FarmHandle {
    fn from(farm: SelectedFarm) -> Self {
        Self::remote(farm.coordinators, farm.arguments)
    }
}

/// Prevents callers from moving a field out of the handle, which would drop the in-process
/// coordinator while the field is still in use.
impl Drop for FarmHandle {
    fn drop(&mut self) {}
}

impl FarmHandle {
    /// Connects to the selected farm, or otherwise to the local state of `stead run`. If both are
    /// possible, uses the one that received the latest run.
    ///
    /// # Errors
    ///
    /// [`Failure`] if there is neither a farm nor a local state, or if the target is unusable.
    pub async fn new(coordinated: &FarmOrLocalArgs) -> Result<Self, Failure> {
        Self::find(coordinated, true).await
    }

    /// If both a farm and a local state are possible, `allow_guess` decides between picking one and
    /// failing.
    async fn find(coordinated: &FarmOrLocalArgs, allow_guess: bool) -> Result<Self, Failure> {
        // `--data-dir` takes precedence over a farm that is selected by environment variables.
        let named = coordinated.data_dir.is_none() || coordinated.farm.is_specified();
        if let Some(farm) = named.then(|| context::find(&coordinated.farm)).transpose()?.flatten() {
            let here = std::env::current_dir().unwrap_or_default();
            let ran_last =
                |it: &PathBuf| it.join("coordinator").is_dir() && last_submitted_to(it).is_none();
            if !coordinated.farm.is_specified()
                && let Some(state) = find_state_dir(&here).filter(ran_last)
            {
                let dir = quoted_path(state.strip_prefix(&here).unwrap_or(&state));
                crate::ui::output::eprint_wrapped(format!(
                    "note: using the farm from your environment variables; for local runs, pass \
                     `--data-dir {dir}`\n"
                ));
            }
            return Ok(farm.into());
        }
        let naming = |dir: &Path| format!(" --data-dir {}", quoted_path(dir));
        let (state, arguments) = match &coordinated.data_dir {
            Some(dir) => (dir.clone(), naming(dir)),
            None => {
                let here = std::env::current_dir()?;
                let Some(state) = find_state_dir(&here) else {
                    if let Some(farm) = context::logged_in_farm()? {
                        let last =
                            candidate_state_dirs(&here).find_map(|it| last_submitted_to(&it));
                        if let Some(other) = last.filter(|name| !is_same_farm(name, &farm.name)) {
                            crate::ui::output::eprint_wrapped(format!(
                                "note: using the farm that you logged in to; the latest run was \
                                 submitted to {}, which needs `--context` or `--coordinator`\n",
                                clean(&other)
                            ));
                        }
                        return Ok(farm.into());
                    }
                    let is_closed = |state: &PathBuf| {
                        let found = state.join("coordinator").try_exists();
                        found.is_err_and(|it| it.kind() == std::io::ErrorKind::PermissionDenied)
                    };
                    if let Some(state) = candidate_state_dirs(&here).find(is_closed) {
                        return Err(Failure::usage(format!(
                            "cannot read `{}`: permission denied\n  \
                             hint: run this command as the user who ran `stead run`",
                            state.display()
                        )));
                    }
                    return Err(Failure::usage(format!(
                        "no local runs found: there is no {0} in `{1}` or its parents\n  \
                         hint: start a run with `stead run`, select a farm with --coordinator or \
                         STEADING_COORDINATOR, or select another directory's runs with \
                         --data-dir DIR/{0}",
                        STATE_DIR,
                        here.display()
                    )));
                };
                let shown = state.strip_prefix(&here).unwrap_or(&state);
                if let Some(name) = last_submitted_to(&state)
                    && let Some(farm) =
                        context::logged_in_farm()?.filter(|farm| is_same_farm(&name, &farm.name))
                {
                    // The farm and the local state both number their runs from 1, so a run ID can
                    // be ambiguous.
                    let dir = quoted_path(shown);
                    if !allow_guess && state.join("coordinator").is_dir() {
                        let login = context::default_path().unwrap_or_default();
                        return Err(Failure::usage(format!(
                            "ambiguous run: this directory has both local runs and farm runs, whose \
                             IDs overlap; nothing was changed\n  \
                             hint: pass --data-dir {dir} for a local run, or --context {} for \
                             the farm",
                            quoted_path(&login)
                        )));
                    }
                    crate::ui::output::eprint_wrapped(format!(
                        "note: using the farm, because the latest run was submitted there; for \
                         local runs, pass `--data-dir {dir}`\n"
                    ));
                    return Ok(farm.into());
                }
                // Ignore an unreadable login, which must not block access to local runs.
                if let Ok(name) = std::fs::read_to_string(state.join(local_farm::SUBMITTED_TO_FILE))
                    && let Ok(Some(farm)) = context::logged_in_farm()
                    && is_same_farm(&name, &farm.name)
                {
                    let say = farm.arguments.trim_start();
                    crate::ui::output::eprint_wrapped(format!(
                        "note: using local runs, because the latest run was local; for the farm, \
                         pass `{say}`\n"
                    ));
                } else if let Some(name) = last_submitted_to(&state) {
                    crate::ui::output::eprint_wrapped(format!(
                        "note: using local runs; the latest run was submitted to {}, which needs \
                         `--context` or `--coordinator`\n",
                        clean(&name)
                    ));
                }
                // Include `--data-dir` in suggested commands if a farm is configured. The farm uses
                // the same run IDs, and becomes the default after the next `stead submit`.
                let arguments =
                    if context::has_default_farm() { naming(shown) } else { String::new() };
                (state, arguments)
            }
        };
        // Also require the lock file of `stead run`. A real farm's directory may have a
        // `coordinator` subdirectory too, and opening it as local state would cancel the farm's
        // runs.
        if !state.join("coordinator").is_dir() || !state.join(local_farm::LOCK_FILE_NAME).exists() {
            return Err(Failure::usage(format!(
                "`{}` is not a state directory of `stead run`",
                state.display()
            )));
        }
        let (socket, mut pause) = (local_farm::socket(&state), Retries::default());
        let farm = loop {
            if tokio::net::UnixStream::connect(&socket).await.is_ok() {
                return Ok(Self::remote(Coordinators::for_local_run(socket), arguments));
            }
            match LocalFarm::start(&state, LocalMachine::default(), None).await {
                // Wait for the lock. Another command is reading the state, or a run is starting or
                // stopping.
                Err(Failure::Farm(why))
                    if why.is::<local_farm::StateDirInUse>()
                        && pause.wait(local_farm::LOCK_TIMEOUT).await => {}
                started => break started?,
            }
        };
        farm.cancel_orphaned_runs().await?;
        let (coordinators, blobs) = (Coordinators::in_process(farm.channel()), farm.blobs());
        Ok(Self { coordinators, blobs, farm_options: arguments, farm: Some(farm) })
    }

    /// Like [`Self::new`], but never guesses the target. Commands that change a run use this
    /// function, because the same ID on the farm may belong to another user's run.
    ///
    /// # Errors
    ///
    /// As for [`Self::new`], and if both a farm and the local state are possible.
    pub async fn new_unambiguous(coordinated: &FarmOrLocalArgs) -> Result<Self, Failure> {
        Self::find(coordinated, false).await
    }

    /// Connects to the selected farm, for commands that do not normally apply to local runs. Uses a
    /// local state only if `--data-dir` was passed.
    ///
    /// # Errors
    ///
    /// [`Failure`] if no farm is selected or the target is unusable.
    pub async fn farm(coordinated: &FarmOrLocalArgs) -> Result<Self, Failure> {
        match coordinated.data_dir {
            None => context::require(&coordinated.farm).map(Self::from),
            Some(_) => Self::new(coordinated).await,
        }
    }

    /// Creates a handle for coordinators in other processes.
    fn remote(coordinators: Coordinators, arguments: String) -> Self {
        let blobs = coordinators.blobs();
        Self { coordinators, blobs, farm_options: arguments, farm: None }
    }

    /// See [`Coordinators::request`].
    pub async fn request<S: Service, R: Clone, T>(
        &self,
        what: &str,
        request: &R,
        method: impl AsyncFn(&mut S, R) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Result<T, Failure> {
        self.coordinators.request(what, request, method).await
    }

    /// Fetches a run with all of its jobs.
    ///
    /// # Errors
    ///
    /// [`Failure`] if the run does not exist or the farm is unreachable.
    pub async fn run(&self, id: RunId) -> Result<v1::Run, Failure> {
        let request = v1::GetRunRequest { run_id: id.counter() };
        let run = self.coordinators.call(FIRST_RESPONSE_TIMEOUT, &request, Pipelines::get_run);
        run.await.map_err(|status| match status.code() {
            tonic::Code::NotFound => Failure::usage(format!(
                "{id} not found\n  hint: list the retained runs with `stead runs{}`{}",
                self.farm_options,
                self.local_runs_hint().unwrap_or_default()
            )),
            _ => rpc_failure("read the run", status),
        })
    }

    /// Returns a hint about `--data-dir` if this handle points to a remote farm and the working
    /// directory also has local runs.
    fn local_runs_hint(&self) -> Option<String> {
        let state = find_state_dir(&std::env::current_dir().ok()?)?;
        let is_other = self.farm.is_none() && !local_farm::socket(&state).exists();
        let dir = quoted_path(&state);
        is_other.then(|| format!("; for local runs, pass `--data-dir {dir}`"))
    }

    /// Fetches a job's result. Returns `None` if the job has not finished or the result is
    /// unavailable.
    pub async fn result(&self, run: &v1::Run, job: &v1::Job) -> Option<JobResult> {
        self.try_result(run, job).await.ok()?
    }

    /// Like [`Self::result`], but distinguishes a missing result from a failure to read it.
    ///
    /// # Errors
    ///
    /// [`Failure::Farm`] if the blob store cannot be read.
    pub async fn try_result(
        &self,
        run: &v1::Run,
        job: &v1::Job,
    ) -> Result<Option<JobResult>, Failure> {
        let blobs = self.blobs.for_space(Space::from_number(run.project_number));
        let Ok(digest) = job.result_digest.parse() else { return Ok(None) };
        let got = match blobs.get(&digest).await {
            // Retry only when the coordinator redirects the client to another coordinator. Retrying
            // every error would be too slow for a run with many jobs.
            Err(BlobsError::Remote(status)) if Reason::TryAnotherCoordinator.explains(&status) => {
                retry_blob_operation(FIRST_RESPONSE_TIMEOUT, || blobs.get(&digest)).await
            }
            got => got,
        };
        let bytes = got.context("cannot read the job's result")?;
        Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    /// The state directory, if this handle has opened the state of a finished `stead run`. Such a
    /// farm has no agent.
    pub fn local_state_dir(&self) -> Option<&Path> {
        self.farm.as_ref().map(LocalFarm::data_dir)
    }

    /// Whether the handle points to local runs, regardless of whether a `stead run` is in progress.
    pub fn is_local(&self) -> bool {
        self.farm.is_some() || self.coordinators.is_local_run()
    }

    /// Runs `operation`, and then stops the in-process coordinator, if any, even if the operation
    /// failed.
    ///
    /// # Errors
    ///
    /// The operation's error, or [`Failure::Farm`] if the shutdown fails.
    pub async fn run_and_stop<T>(
        self,
        operation: impl AsyncFnOnce(&Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        // Declare the buffer first, so that it is dropped last. Dropping it waits for a slow
        // reader, and the state directory must be unlocked by then.
        let _spool = self.is_local().then(PagerBuffer::begin);
        let answer = operation(&self).await;
        let stopped = self.stop().await;
        answer.and_then(|answer| stopped.map(|()| answer))
    }

    /// Stops the in-process coordinator, if any.
    ///
    /// # Errors
    ///
    /// [`Failure::Farm`] if the shutdown fails.
    pub async fn stop(mut self) -> Result<(), Failure> {
        match self.farm.take() {
            Some(farm) => Ok(farm.stop().await?),
            None => Ok(()),
        }
    }
}

/// Parses a run ID such as `run-7` or `7`.
///
/// # Errors
///
/// [`Failure::Usage`] if the text is not a run ID.
pub fn run_id(text: &str) -> Result<RunId, Failure> {
    text.parse().map_err(|_| {
        Failure::usage(format!(
            "invalid run ID `{text}`\n  \
             hint: use an ID such as run-7 or 7; list runs with `stead runs`"
        ))
    })
}

/// Parses the positional arguments `[RUN] [JOB]` or `[RUN] [NAME]`. A single argument that does not
/// look like a run ID is moved to `job`.
///
/// # Errors
///
/// As for [`run_id`].
pub fn parse_run_and_job(
    run: Option<&str>,
    job: &mut Option<String>,
) -> Result<Option<RunId>, Failure> {
    let Some(word) = run else { return Ok(None) };
    if job.is_none() && word.trim_start_matches("run-").starts_with(char::is_alphabetic) {
        *job = Some(word.to_owned());
        return Ok(None);
    }
    run_id(word).map(Some)
}

/// Selects jobs by ID, name or key, including the jobs of any reusable workflow that they call.
/// Selects all jobs if `named` is `None`.
///
/// # Errors
///
/// [`Failure::Usage`] with a list of the run's jobs if no job matches.
pub fn jobs<'a>(run: &'a v1::Run, named: Option<&str>) -> Result<Vec<&'a v1::Job>, Failure> {
    let Some(named) = named else { return Ok(run.jobs.iter().collect()) };
    let by_id = named.starts_with("job-").then(|| named.parse::<JobId>().ok()).flatten();
    if let Some(job) =
        run.jobs.iter().find(|job| by_id.is_some_and(|id| id.counter() == job.job_id))
    {
        return Ok(vec![job]);
    }
    let all = Vec::from_iter(run.jobs.iter().map(|job| (&*job.key, &*job.name)));
    let found = select_jobs(named, &all, run.conclusion() == v1::Conclusion::Unspecified);
    if found.is_empty() {
        let names = Vec::from_iter(run.jobs.iter().map(|job| clean(&job.name))).join(", ");
        return Err(Failure::usage(format!(
            "job `{named}` not found; the run's jobs are: {names}"
        )));
    }
    Ok(found.into_iter().map(|at| &run.jobs[at]).collect())
}

/// Returns the farm that received the last `stead submit`, if that submission is newer than the
/// last `stead run`. The modification time of the local agent's work directory marks the last
/// `stead run`.
fn last_submitted_to(state: &Path) -> Option<String> {
    let written = |path| std::fs::metadata(state.join(path)).and_then(|it| it.modified()).ok();
    let name = std::fs::read_to_string(state.join(local_farm::SUBMITTED_TO_FILE)).ok();
    name.filter(|_| written(local_farm::SUBMITTED_TO_FILE) > written("agent/work"))
}

/// Whether two comma-separated endpoint lists share an endpoint. Lists for the same farm can
/// differ, because coordinators change and each login has its own order.
fn is_same_farm(one: &str, other: &str) -> bool {
    one.split(',').any(|address| other.split(',').any(|it| it == address))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn endpoint_lists_match_if_they_share_an_endpoint() {
        assert!(is_same_farm("https://a:7,https://b:7", "https://c:7,https://a:7"));
        assert!(!is_same_farm("https://a:7,https://b:7", "https://a:70"));
    }

    #[test]
    fn jobs_are_selected_by_id_name_or_key() {
        check(Some("job-2"), "2");
        check(Some("test (a)"), "2");
        check(Some("test"), "2 3");
        check(Some("build"), "1");
        check(Some("call"), "4");
        check(Some("call (x)"), "4");
        check(Some("call/t"), "4");
        check(Some("BUILD"), "1");
        check(None, "1 2 3 4");
        for lacking in ["cal", "job-9"] {
            let has = "build, test (a), test (b), call (x) / t";
            check(Some(lacking), &format!("job `{lacking}` not found; the run's jobs are: {has}"));
        }
    }

    #[test]
    fn farm_is_selected_if_it_received_the_latest_run() {
        let state = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(state.path().join("agent/work")).unwrap();
        assert_eq!(last_submitted_to(state.path()), None);
        std::fs::write(state.path().join(local_farm::SUBMITTED_TO_FILE), "a farm").unwrap();
        for (path, at_s, want) in [
            ("agent/work", 1, Some("a farm")),
            (local_farm::SUBMITTED_TO_FILE, 0, None),
            (local_farm::SUBMITTED_TO_FILE, 2, Some("a farm")),
        ] {
            let path = state.path().join(path);
            let at = std::time::UNIX_EPOCH + Duration::from_secs(at_s);
            std::fs::File::open(path).unwrap().set_modified(at).unwrap();
            assert_eq!(last_submitted_to(state.path()).as_deref(), want, "at {at_s} s");
        }
    }

    fn check(named: Option<&str>, want: &str) {
        let job = |job_id, key: &str, name: &str| v1::Job {
            job_id,
            key: key.to_owned(),
            name: name.to_owned(),
            ..Default::default()
        };
        let run = v1::Run {
            jobs: vec![
                job(1, "build", "build"),
                job(2, "test", "test (a)"),
                job(3, "test", "test (b)"),
                job(4, "call:0/t", "call (x) / t"),
            ],
            ..Default::default()
        };
        let got = match jobs(&run, named) {
            Ok(jobs) => {
                let ids: Vec<String> = jobs.iter().map(|job| job.job_id.to_string()).collect();
                ids.join(" ")
            }
            Err(error) => error.to_string(),
        };
        assert_eq!(got, want);
    }
}
