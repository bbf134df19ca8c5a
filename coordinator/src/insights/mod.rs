//! Analyses of the retained runs: timelines, test history, annotations and log search.
//!
//! Everything is derived from the state and from job results. Any leader can therefore serve it,
//! and it disappears when its runs are deleted. Each query examines a bounded number of runs.
//!
//! All queries block, so call them through [`Insights::work`].

pub(crate) mod cost;
mod run_files;
mod search;
mod test_history;
mod timeline;

use std::path::PathBuf;
use std::sync::Arc;

use steading_core::{Job, Run, State};
use steading_model::{Digest, DigestFunction, RunId, Space};
use steading_proto::v1;
use steading_workflow::job::{JobResult, TestCase};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::runs::intake::documents::{Documents, SubmissionSummary, unless_gone};
use crate::scheduler::wait_reasons::WaitReasonSampler;
use crate::util::blocking::blocking;
use crate::util::lru_cache::WeightedLru;
pub(crate) use search::LogIndexer;
pub(crate) use timeline::{cached_step, span_class};

/// Approximate size of the cache of job results, in bytes.
const RESULT_CACHE_BYTES_MAX: usize = 32 << 20;
const CASES_BYTES_MAX: usize = 32 << 20;
const REPORTS_MAX: usize = 32;
/// Maximum number of concurrent queries. Log searches have their own limit.
const CONCURRENT_QUERIES: usize = 4;
const CONCURRENT_SEARCHES: usize = 2;

/// A cache of parsed blobs. The key includes the cache namespace, because an agent could name
/// another project's digest.
type BlobCache<T> = Arc<WeightedLru<(Space, Digest), Arc<T>>>;

/// Runs queries over retained runs. Clones share the caches and concurrency limits.
#[derive(Clone, Debug)]
pub(crate) struct Insights {
    documents: Arc<Documents>,
    pub(crate) waited: WaitReasonSampler,
    /// The directory of the log search indexes.
    dir: PathBuf,
    results: BlobCache<ResultSummary>,
    cases: BlobCache<[TestCase]>,
    /// Test reports, keyed by run, run version and time bucket.
    reports: Arc<WeightedLru<(RunId, u64, u64), v1::TestReport>>,
    permits: Arc<Semaphore>,
    searches: Arc<Semaphore>,
}

/// An attempt's result without its long texts, for caching.
#[derive(Debug, Default)]
struct ResultSummary {
    result: JobResult,
    annotations: u32,
    has_summary: bool,
    /// The result is missing from the store, so all other fields are empty.
    is_lost: bool,
}

/// An attempt that has a result.
struct EndedAttempt<'a> {
    job: &'a Job,
    attempt: u32,
    digest: Digest,
    summary: Arc<ResultSummary>,
}

impl EndedAttempt<'_> {
    /// Whether this is the job's current attempt. Always false for a job that has not started since
    /// a retry.
    fn is_last(&self) -> bool {
        self.attempt == self.job.attempts && self.job.has_begun()
    }

    fn name(&self) -> v1::GetAttemptRequest {
        v1::GetAttemptRequest {
            run_id: self.job.run.counter(),
            job_id: self.job.id.counter(),
            attempt: self.attempt,
        }
    }
}

impl Insights {
    pub(crate) fn new(documents: Arc<Documents>, dir: PathBuf) -> Self {
        Self {
            documents,
            dir,
            waited: WaitReasonSampler::default(),
            results: Arc::new(WeightedLru::new(RESULT_CACHE_BYTES_MAX)),
            cases: Arc::new(WeightedLru::new(CASES_BYTES_MAX)),
            reports: Arc::new(WeightedLru::new(REPORTS_MAX)),
            permits: Arc::new(Semaphore::new(CONCURRENT_QUERIES)),
            searches: Arc::new(Semaphore::new(CONCURRENT_SEARCHES)),
        }
    }

    /// A clone that uses the search concurrency limit, so that searches cannot delay other queries.
    pub(crate) fn for_search(&self) -> Self {
        Self { permits: Arc::clone(&self.searches), ..self.clone() }
    }

    /// Waits for a permit, then runs `work` on a blocking thread.
    pub(crate) async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let (seat, this) = (Arc::clone(&self.permits).acquire_owned().await, self.clone());
        blocking(move || {
            let _seat = seat;
            work(&this)
        })
        .await?
    }

    /// Loads the results of the matching jobs' attempts, ordered by job and attempt. A lost result
    /// is returned as empty.
    fn ended_attempts<'a>(
        &self,
        state: &'a State,
        run: &Run,
        is_wanted: impl Fn(&Job) -> bool,
    ) -> Result<Vec<EndedAttempt<'a>>, Status> {
        let (space, mut all) = (run.definition.space(), Vec::new());
        for job in state.jobs_of(run.id).filter(|job| is_wanted(job)) {
            let earlier = state
                .earlier_attempts(job.id)
                .filter_map(|(number, row)| Some((number as u32, row.result?)));
            let last = job.outcome().and_then(|it| Some((job.attempts, it.result?)));
            all.extend(earlier.chain(last).map(|(attempt, digest)| {
                (job, attempt, digest, self.results.get(&(space, digest)))
            }));
        }
        let (documents, unknown) = (
            self.documents.of(space),
            Vec::from_iter(all.iter().filter(|it| it.3.is_none()).map(|it| it.2)),
        );
        // Prefetch the uncached results from the object store in parallel.
        let _here = match unknown.len() {
            0 | 1 => None,
            _ => Handle::current()
                .block_on(documents.front().fetch(DigestFunction::Blake3, &unknown))?,
        };
        let read = |digest: Digest| {
            // Do not cache a missing result, because the blob may be restored.
            let Some(bytes) = unless_gone(documents.read("job result", &digest))? else {
                return Ok(Arc::new(ResultSummary { is_lost: true, ..ResultSummary::default() }));
            };
            let JobResult { steps, logs, waited, tests, annotations, summary, .. } =
                serde_json::from_slice(&bytes).unwrap_or_default();
            let weight =
                512 + steps.iter().map(|it| 512 + it.name.len() + it.message.len()).sum::<usize>();
            let result = JobResult { steps, logs, waited, tests, ..JobResult::default() };
            let left = Arc::new(ResultSummary {
                result,
                annotations: annotations.len() as u32,
                has_summary: !summary.is_empty(),
                is_lost: false,
            });
            self.results.insert((space, digest), Arc::clone(&left), weight);
            Ok::<_, Status>(left)
        };
        let ended = |(job, attempt, digest, left): (_, _, _, Option<_>)| {
            Ok(EndedAttempt {
                job,
                attempt,
                digest,
                summary: left.map_or_else(|| read(digest), Ok)?,
            })
        };
        all.into_iter().map(ended).collect()
    }

    fn facts(&self, run: &Run) -> Result<Arc<SubmissionSummary>, Status> {
        Ok(unless_gone(
            self.documents.of(run.definition.space()).facts(&run.definition.submission),
        )?
        .unwrap_or_default())
    }
}

/// The project's runs with IDs below `before`, newest first.
fn runs_of<'a>(state: &'a State, project: &'a str, before: u64) -> impl Iterator<Item = &'a Run> {
    state
        .runs_older_than(RunId::from_counter(before))
        .filter(move |it| it.definition.request.project.as_str() == project)
}

/// Expands a branch name to a full ref. Full refs and empty strings are returned unchanged.
fn full_ref(name: &str) -> String {
    if name.is_empty() || name.starts_with("refs/") {
        name.to_owned()
    } else {
        format!("refs/heads/{name}")
    }
}
