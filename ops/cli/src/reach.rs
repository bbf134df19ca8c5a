//! How verbs that only ask reach a farm: the coordinator that is named, the `stead run`
//! that goes on here, or the state that one left.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use steading_cas::{Blobs, BlobsError};
use steading_model::{JobId, RunId, Space};
use steading_pipeline::job::JobResult;
use steading_pipeline::{Alone, meant};
use steading_proto::{Reason, v1};

use crate::args::Coordinated;
use crate::connect::{Backoff, FIRST_ANSWER_MAX, failure};
use crate::context::{self, Named};
use crate::coordinators::{Coordinators, with_blobs};
use crate::exit::Failure;
use crate::local::{self, Farm};
use crate::services::{Pipelines, Service};
use crate::spool::Spool;
use crate::states::{STATE, state_above, states_above};
use crate::text::{clean, quoted_path};

/// A farm that can be asked.
#[derive(Debug)]
pub struct Reach {
    pub coordinators: Coordinators,
    pub blobs: Blobs,
    /// What a command for people has to say to reach it again: ` --coordinator E`.
    pub arguments: String,
    farm: Option<Farm>,
}

impl From<Named> for Reach {
    fn from(farm: Named) -> Self {
        Self::remote(farm.coordinators, farm.arguments)
    }
}

/// Keeps everybody from moving a part out: without the rest, the coordinator of a state is gone.
impl Drop for Reach {
    fn drop(&mut self) {}
}

impl Reach {
    /// Reaches the coordinator that is named, or else the state of `stead run`.
    ///
    /// # Errors
    ///
    /// [`Failure`] where nothing is named and there is no state, or it cannot be used.
    pub async fn new(coordinated: &Coordinated) -> Result<Self, Failure> {
        Self::find(coordinated, true).await
    }

    /// `guesses`: where both could be meant.
    async fn find(coordinated: &Coordinated, guesses: bool) -> Result<Self, Failure> {
        // A state that is named is meant, whatever farm the environment names.
        let named = coordinated.data_dir.is_none() || coordinated.farm.is_named();
        if let Some(farm) = named.then(|| context::find(&coordinated.farm)).transpose()?.flatten() {
            let here = std::env::current_dir().unwrap_or_default();
            let ran_last =
                |it: &PathBuf| it.join("coordinator").is_dir() && last_submitted_to(it).is_none();
            if !coordinated.farm.is_named()
                && let Some(state) = state_above(&here).filter(ran_last)
            {
                let dir = quoted_path(state.strip_prefix(&here).unwrap_or(&state));
                crate::out::tell(format!(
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
                let Some(state) = state_above(&here) else {
                    if let Some(farm) = context::of_login()? {
                        let last = states_above(&here).find_map(|it| last_submitted_to(&it));
                        if let Some(other) = last.filter(|name| !is_one_farm(name, &farm.name)) {
                            crate::out::tell(format!(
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
                    if let Some(state) = states_above(&here).find(is_closed) {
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
                        STATE,
                        here.display()
                    )));
                };
                let shown = state.strip_prefix(&here).unwrap_or(&state);
                if let Some(name) = last_submitted_to(&state)
                    && let Some(farm) =
                        context::of_login()?.filter(|farm| is_one_farm(&name, &farm.name))
                {
                    // Both count their runs from 1.
                    let dir = quoted_path(shown);
                    if !guesses && state.join("coordinator").is_dir() {
                        let login = context::default_path().unwrap_or_default();
                        return Err(Failure::usage(format!(
                            "ambiguous run: this directory has both local runs and farm runs, whose \
                             IDs overlap; nothing was changed\n  \
                             hint: pass --data-dir {dir} for a local run, or --context {} for \
                             the farm",
                            quoted_path(&login)
                        )));
                    }
                    crate::out::tell(format!(
                        "note: using the farm, because the latest run was submitted there; for \
                         local runs, pass `--data-dir {dir}`\n"
                    ));
                    return Ok(farm.into());
                }
                // A login that cannot be read keeps nobody from what ran here.
                if let Ok(name) = std::fs::read_to_string(state.join(local::SUBMITTED_TO))
                    && let Ok(Some(farm)) = context::of_login()
                    && is_one_farm(&name, &farm.name)
                {
                    let say = farm.arguments.trim_start();
                    crate::out::tell(format!(
                        "note: using local runs, because the latest run was local; for the farm, \
                         pass `{say}`\n"
                    ));
                } else if let Some(name) = last_submitted_to(&state) {
                    crate::out::tell(format!(
                        "note: using local runs; the latest run was submitted to {}, which needs \
                         `--context` or `--coordinator`\n",
                        clean(&name)
                    ));
                }
                // A farm has runs of the same numbers, and may be meant after the next submission.
                let arguments = if context::knows_a_farm() { naming(shown) } else { String::new() };
                (state, arguments)
            }
        };
        // A farm may have a folder of that name, too, and its runs must go on.
        if !state.join("coordinator").is_dir() || !state.join(local::LOCK).exists() {
            return Err(Failure::usage(format!(
                "`{}` is not a state directory of `stead run`",
                state.display()
            )));
        }
        let (socket, mut pause) = (local::socket(&state), Backoff::default());
        let farm = loop {
            if tokio::net::UnixStream::connect(&socket).await.is_ok() {
                return Ok(Self::remote(Coordinators::of_local_run(socket), arguments));
            }
            match Farm::start(&state, Alone::default(), None).await {
                // Another verb reads it, or a run begins or ends.
                Err(Failure::Farm(why))
                    if why.is::<local::InUse>() && pause.wait(local::LOCK_WAIT_MAX).await => {}
                started => break started?,
            }
        };
        farm.end_earlier_runs().await?;
        let (coordinators, blobs) = (Coordinators::here(farm.channel()), farm.blobs());
        Ok(Self { coordinators, blobs, arguments, farm: Some(farm) })
    }

    /// The same for verbs that change a run: its number may be somebody else's on the farm.
    ///
    /// # Errors
    ///
    /// [`Failure`] also where both a farm and the state of `stead run` could be meant.
    pub async fn surely(coordinated: &Coordinated) -> Result<Self, Failure> {
        Self::find(coordinated, false).await
    }

    /// Reaches the farm that is named, for what makes no sense on a state that just happens to be
    /// here: that of `stead run` has to be named, too.
    ///
    /// # Errors
    ///
    /// [`Failure`] where nothing is named, or it cannot be used.
    pub async fn farm(coordinated: &Coordinated) -> Result<Self, Failure> {
        match coordinated.data_dir {
            None => context::require(&coordinated.farm).map(Self::from),
            Some(_) => Self::new(coordinated).await,
        }
    }

    /// Reaches these coordinators.
    fn remote(coordinators: Coordinators, arguments: String) -> Self {
        let blobs = coordinators.blobs();
        Self { coordinators, blobs, arguments, farm: None }
    }

    /// As [`Coordinators::ask`].
    pub async fn ask<S: Service, R: Clone, T>(
        &self,
        what: &str,
        request: &R,
        method: impl AsyncFn(&mut S, R) -> Result<tonic::Response<T>, tonic::Status>,
    ) -> Result<T, Failure> {
        self.coordinators.ask(what, request, method).await
    }

    /// The run, with all its jobs.
    ///
    /// # Errors
    ///
    /// [`Failure`] where there is none, or no coordinator answers.
    pub async fn run(&self, id: RunId) -> Result<v1::Run, Failure> {
        let request = v1::GetRunRequest { run_id: id.counter() };
        let run = self.coordinators.call(FIRST_ANSWER_MAX, &request, Pipelines::get_run);
        run.await.map_err(|status| match status.code() {
            tonic::Code::NotFound => Failure::usage(format!(
                "{id} not found\n  hint: list the retained runs with `stead runs{}`{}",
                self.arguments,
                self.elsewhere().unwrap_or_default()
            )),
            _ => failure("read the run", status),
        })
    }

    /// Where a farm is asked, and `stead run` has left runs here, too.
    fn elsewhere(&self) -> Option<String> {
        let state = state_above(&std::env::current_dir().ok()?)?;
        let is_other = self.farm.is_none() && !local::socket(&state).exists();
        let dir = quoted_path(&state);
        is_other.then(|| format!("; for local runs, pass `--data-dir {dir}`"))
    }

    /// What a job left; none while it runs, and where that cannot be had any more.
    pub async fn result(&self, run: &v1::Run, job: &v1::Job) -> Option<JobResult> {
        self.sure_result(run, job).await.ok()?
    }

    /// The same where it matters whether there is none.
    ///
    /// # Errors
    ///
    /// [`Failure::Farm`] where the store cannot tell.
    pub async fn sure_result(
        &self,
        run: &v1::Run,
        job: &v1::Job,
    ) -> Result<Option<JobResult>, Failure> {
        let blobs = self.blobs.of(Space::from_number(run.project_number));
        let Ok(digest) = job.result_digest.parse() else { return Ok(None) };
        let got = match blobs.get(&digest).await {
            // That coordinator ends the connection in a moment. Nothing else is waited for: there may be many jobs.
            Err(BlobsError::Remote(status)) if Reason::TryAnotherCoordinator.explains(&status) => {
                with_blobs(FIRST_ANSWER_MAX, || blobs.get(&digest)).await
            }
            got => got,
        };
        let bytes = got.context("cannot read the job's result")?;
        Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    /// The folder, where it is the state of a `stead run` that has ended: there are no agents.
    pub fn left_in(&self) -> Option<&Path> {
        self.farm.as_ref().map(Farm::data_dir)
    }

    /// Whether its runs are those of `stead run`, ended or not.
    pub fn is_local(&self) -> bool {
        self.farm.is_some() || self.coordinators.is_of_local_run()
    }

    /// Asks, and then stops what was started to be asked, whatever the answer was.
    ///
    /// # Errors
    ///
    /// That of the question, or else [`Failure::Farm`] where it cannot stop well.
    pub async fn ask_and_stop<T>(
        self,
        question: impl AsyncFnOnce(&Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        // Dropped last: only then the reader is waited for.
        let _spool = self.is_local().then(Spool::begin);
        let answer = question(&self).await;
        let stopped = self.stop().await;
        answer.and_then(|answer| stopped.map(|()| answer))
    }

    /// Stops what was started to be asked.
    ///
    /// # Errors
    ///
    /// [`Failure::Farm`] where it cannot stop well.
    pub async fn stop(mut self) -> Result<(), Failure> {
        match self.farm.take() {
            Some(farm) => Ok(farm.stop().await?),
            None => Ok(()),
        }
    }
}

/// Reads `run-7` or `7`.
///
/// # Errors
///
/// [`Failure::Usage`] for any other text.
pub fn run_id(text: &str) -> Result<RunId, Failure> {
    text.parse().map_err(|_| {
        Failure::usage(format!(
            "invalid run ID `{text}`\n  \
             hint: use an ID such as run-7 or 7; list runs with `stead runs`"
        ))
    })
}

/// Reads `[RUN] [JOB]`, or `[RUN] [NAME]`. A single word that does not begin as a run does is the second.
///
/// # Errors
///
/// As [`run_id`].
pub fn run_before(run: Option<&str>, job: &mut Option<String>) -> Result<Option<RunId>, Failure> {
    let Some(word) = run else { return Ok(None) };
    if job.is_none() && word.trim_start_matches("run-").starts_with(char::is_alphabetic) {
        *job = Some(word.to_owned());
        return Ok(None);
    }
    run_id(word).map(Some)
}

/// The jobs that `named` means: one by its id, or all of a name or key, with those that it calls.
///
/// # Errors
///
/// [`Failure::Usage`] where none is meant; it lists those that there are.
pub fn jobs<'a>(run: &'a v1::Run, named: Option<&str>) -> Result<Vec<&'a v1::Job>, Failure> {
    let Some(named) = named else { return Ok(run.jobs.iter().collect()) };
    let by_id = named.starts_with("job-").then(|| named.parse::<JobId>().ok()).flatten();
    if let Some(job) =
        run.jobs.iter().find(|job| by_id.is_some_and(|id| id.counter() == job.job_id))
    {
        return Ok(vec![job]);
    }
    let all = Vec::from_iter(run.jobs.iter().map(|job| (&*job.key, &*job.name)));
    let found = meant(named, &all, run.conclusion() == v1::Conclusion::Unspecified);
    if found.is_empty() {
        let names = Vec::from_iter(run.jobs.iter().map(|job| clean(&job.name))).join(", ");
        return Err(Failure::usage(format!(
            "job `{named}` not found; the run's jobs are: {names}"
        )));
    }
    Ok(found.into_iter().map(|at| &run.jobs[at]).collect())
}

/// The farm that took a run of the project after its last `stead run`, whose agent writes there too.
fn last_submitted_to(state: &Path) -> Option<String> {
    let written = |path| std::fs::metadata(state.join(path)).and_then(|it| it.modified()).ok();
    let name = std::fs::read_to_string(state.join(local::SUBMITTED_TO)).ok();
    name.filter(|_| written(local::SUBMITTED_TO) > written("agent/work"))
}

/// Of two lists of addresses: coordinators come and go, and each login has its own first.
fn is_one_farm(one: &str, other: &str) -> bool {
    one.split(',').any(|address| other.split(',').any(|it| it == address))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_farm_is_known_by_any_of_its_coordinators() {
        assert!(is_one_farm("https://a:7,https://b:7", "https://c:7,https://a:7"));
        assert!(!is_one_farm("https://a:7,https://b:7", "https://a:70"));
    }

    #[test]
    fn a_job_is_meant_by_id_name_or_key() {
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
    fn the_farm_is_meant_where_it_got_the_last_run() {
        let state = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(state.path().join("agent/work")).unwrap();
        assert_eq!(last_submitted_to(state.path()), None);
        std::fs::write(state.path().join(local::SUBMITTED_TO), "a farm").unwrap();
        for (path, at_s, want) in [
            ("agent/work", 1, Some("a farm")),
            (local::SUBMITTED_TO, 0, None),
            (local::SUBMITTED_TO, 2, Some("a farm")),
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
