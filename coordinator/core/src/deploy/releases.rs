//! Records releases, finds them by name or digest, and retains them after their runs are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use steading_model::codec::Encode as _;
use steading_model::{Conclusion, JobId, ProjectId, RunId};

use super::{DAY_MS, check_name, numbered, quoted_list, refused};
use crate::deploy::rows::{NewRelease, Release};
use crate::machine::effect::Rejection;
use crate::machine::limits::{at_most, check_capacity};
use crate::machine::proposal::Lease;
use crate::machine::state::{ApplyContext, State};

/// A project's newest `NEWEST_KEPT` releases are kept regardless of age. Older releases are kept
/// for `KEPT_MS` milliseconds.
const NEWEST_KEPT: usize = if cfg!(test) { 2 } else { 200 };
const KEPT_MS: u64 = 90 * DAY_MS;

/// Maximum number of releases per project, and across all projects. At the per-project limit,
/// releases are removed before `KEPT_MS` has passed.
const RELEASES_PER_PROJECT_MAX: usize = if cfg!(test) { 8 } else { 10_000 };
const RELEASES_MAX: usize = 200_000;

/// Maximum number of expired releases that are removed when one release is added.
const EVICTED_MAX: usize = 8;

/// Size limits, in bytes, for a release's encoded definition and for its list of successful job
/// keys.
const RELEASE_BYTES_MAX: usize = 2 << 10;
const PASSED_BYTES_MAX: usize = 1 << 10;

/// Minimum number of hexadecimal digits in an abbreviated digest.
const DIGITS_MIN: usize = 8;

impl State {
    /// The project's releases with their numbers, oldest first.
    pub fn releases(&self, project: ProjectId) -> impl DoubleEndedIterator<Item = (u64, &Release)> {
        numbered(&self.releases, project)
    }

    /// The releases of all projects.
    pub fn all_releases(&self) -> impl Iterator<Item = &Release> {
        self.releases.iter().map(|it| it.1.as_ref())
    }

    pub fn release(&self, project: ProjectId, number: u64) -> Option<&Release> {
        self.releases.get(&(project, number)).map(Arc::as_ref)
    }

    /// Finds a release. `named` has one of these forms:
    ///
    /// - `NAME`: the release with that name in `run`, or in the newest run if `run` is `None`.
    /// - `sha256:…`: a full or abbreviated digest.
    /// - `NAME@sha256:…`: both, where the name may also be the image's name.
    /// - `release-N`: a release number.
    ///
    /// Among releases with the same digest, prefers the release of `run`, then the most trusted,
    /// then the newest.
    ///
    /// # Errors
    ///
    /// Returns a message if no release matches, or if several different releases match.
    pub fn find_release(
        &self,
        project: ProjectId,
        run: Option<RunId>,
        named: &str,
    ) -> Result<(u64, &Release), String> {
        let number = named.strip_prefix("release-").and_then(|it| it.parse().ok());
        if let Some(found) =
            number.and_then(|number| Some((number, self.release(project, number)?)))
        {
            return Ok(found);
        }
        let (name, digest) = match named.rsplit_once('@') {
            Some(both) => both,
            None if named.starts_with("sha256:") => ("", named),
            None => (named, ""),
        };
        let is_digest = digest.strip_prefix("sha256:").is_some_and(|it| it.len() >= DIGITS_MIN);
        let is_meant = |it: &Release| {
            let NewRelease { name: own, image, .. } = &*it.definition;
            let is_called = name.is_empty() || *own == name || *image == name;
            is_called
                && if digest.is_empty() {
                    !name.is_empty() && !it.replaced && run.is_none_or(|run| run == it.run)
                } else {
                    is_digest && it.definition.digest.starts_with(digest)
                }
        };
        let found = Vec::from_iter(self.releases(project).filter(|it| is_meant(it.1)));
        let kinds = BTreeSet::from_iter(
            found.iter().map(|it| format!("{}@{}", it.1.definition.name, it.1.definition.digest)),
        );
        if !digest.is_empty() && kinds.len() > 1 {
            return Err(self
                .messages()
                .ambiguous_release(named, quoted_list(kinds.iter().take(2))));
        }
        let best = found.into_iter().max_by_key(|(number, it)| {
            (
                Some(it.run) == run,
                it.tenancy.trust,
                it.tenancy.vouched,
                !it.replaced,
                it.run,
                *number,
            )
        });
        best.ok_or_else(|| match run.filter(|_| digest.is_empty()) {
            Some(run) => self.messages().release_not_in_run(run, name),
            None => self.messages().release_not_found(named),
        })
    }

    /// Whether all jobs with this key succeeded in the release's run.
    pub fn has_passed(&self, release: &Release, key: &str) -> bool {
        let Some(run) = self.run(release.run).filter(|it| !it.has_ended()) else {
            return !release.replaced && release.passed.contains(key);
        };
        let mut ends =
            self.legs_of(run.id, key).map(|it| Some(it.outcome()?.conclusion)).peekable();
        !release.replaced && ends.peek().is_some() && ends.all(|it| it == Some(Conclusion::Success))
    }

    /// Whether any job with this key failed or was cancelled in the release's run.
    pub(super) fn has_failed(&self, release: &Release, key: &str) -> bool {
        let mut ends = self.legs_of(release.run, key).filter_map(|it| it.outcome());
        ends.any(|it| matches!(it.conclusion, Conclusion::Failure | Conclusion::Cancelled))
    }

    pub(super) fn record_release(
        &mut self,
        ctx: &mut ApplyContext,
        lease: Lease,
        release: Arc<NewRelease>,
    ) -> Result<(), Rejection> {
        let job = self.leased_job(lease).ok_or(Rejection::LeaseStale)?;
        let (job, run) = (job.id, self.run(job.run).ok_or(Rejection::RunUnknown)?.clone());
        let tenancy = run.definition.tenancy_for_releases().cloned();
        let Some(tenancy) = tenancy.filter(|_| !self.is_removed(&run.definition.request.project))
        else {
            return refused("untrusted runs and self-hosted runner jobs cannot create releases");
        };
        let (project, name) = (tenancy.project, release.name.clone());
        check_name(self.messages(), "a release", &name, "._-")?;
        if name.strip_prefix("release-").is_some_and(|it| it.parse::<u64>().is_ok()) {
            return refused(format!(
                "`{name}` looks like a release id (`release-N`); choose another name"
            ));
        }
        at_most(
            "size in bytes of the release record",
            release.to_bytes().len(),
            RELEASE_BYTES_MAX,
        )?;
        let files = |it: &NewRelease| {
            (it.name.clone(), it.digest.clone(), it.image.clone(), it.files, it.sboms)
        };
        if let Ok((number, before)) = self.find_release(project, Some(run.id), &name) {
            if let Some(other) = self.job(before.job).filter(|it| it.id != job) {
                return refused(format!(
                    "job `{}` already created a release named `{name}` in this run; choose another name",
                    other.definition.name
                ));
            }
            if files(&before.definition) == files(&release) {
                return Ok(());
            }
            self.releases.put(&(project, number), Release { replaced: true, ..before.clone() });
        } else if let Some((_, its)) = self.releases_of(run.id).filter(|_| run.retries > 0)
            && let Some((number, same)) =
                its.into_iter().find(|it| files(&it.1.definition) == files(&release))
        {
            // A retry rebuilt an identical release. Keep its number, because a request may refer to
            // it.
            self.releases.put(&(project, number), Release { replaced: false, job, ..same });
            return Ok(());
        }
        self.check_audit_capacity()?;
        self.evict_old_releases(ctx, project)?;
        let by = run.definition.request.principal.as_str();
        let fields = [
            ("release", &*name),
            ("digest", &release.digest),
            ("image", &release.image),
            ("run", &run.id.to_string()),
            ("commit", &release.source.commit),
            ("statement", &release.statement.to_string()),
        ];
        self.audit(ctx, ("release.made", by, Some(project)), &fields);
        let (submission, passed) = (run.definition.submission, BTreeSet::new());
        let row = Release {
            definition: release,
            run: run.id,
            job,
            tenancy,
            submission,
            at: ctx.now,
            passed,
            replaced: false,
            by: run.definition.request.principal.clone(),
        };
        let number = self.next_number(|it| &mut it.releases);
        self.releases.put(&(project, number), row);
        Ok(())
    }

    /// Stores in a finished run's releases which jobs succeeded. Job keys that an environment
    /// requires are always stored, and other keys only up to a size limit.
    pub(crate) fn record_passed_jobs(&mut self, run: RunId) {
        let Some((project, its)) = self.releases_of(run).filter(|it| !it.1.is_empty()) else {
            return;
        };
        let mut keys: BTreeMap<&String, bool> = BTreeMap::new();
        for job in self.jobs_of(run) {
            *keys.entry(&job.definition.key).or_insert(true) &=
                job.outcome().is_some_and(|it| it.conclusion == Conclusion::Success);
        }
        let asked =
            BTreeSet::from_iter(self.environments(project).flat_map(|it| &it.1.policy.jobs));
        let (mut passed, mut bytes) = (BTreeSet::new(), 0);
        for key in keys.into_iter().filter(|it| it.1).map(|it| it.0) {
            bytes += key.len();
            passed.extend((asked.contains(key) || bytes <= PASSED_BYTES_MAX).then(|| key.clone()));
        }
        for (number, it) in its {
            self.releases.put(&(project, number), Release { passed: passed.clone(), ..it });
        }
    }

    /// Marks the releases that these jobs built as replaced, because a retry is about to recreate
    /// the jobs. The releases come from the failed attempt, so the retry's job results must not
    /// count for them.
    pub(crate) fn replace_releases_of(&mut self, run: RunId, jobs: &[JobId]) {
        let Some((project, its)) = self.releases_of(run) else { return };
        let jobs = BTreeSet::from_iter(jobs);
        for (number, it) in its.into_iter().filter(|it| jobs.contains(&it.1.job)) {
            self.releases.put(&(project, number), Release { replaced: true, ..it });
        }
    }

    fn releases_of(&self, run: RunId) -> Option<(ProjectId, Vec<(u64, Release)>)> {
        let run = self.run(run)?;
        let project = run.definition.tenancy.as_ref()?.project;
        let since = self.releases(project).rev().take_while(|it| it.1.at >= run.created);
        let its = since.filter(|it| it.1.run == run.id).map(|(number, it)| (number, it.clone()));
        Some((project, its.collect()))
    }

    /// Removes old releases before a new one is added. Releases that a deployment history, a
    /// rollout or an open request refers to are kept. If an unexpired release must be removed, the
    /// least trusted is chosen.
    fn evict_old_releases(
        &mut self,
        ctx: &ApplyContext,
        project: ProjectId,
    ) -> Result<(), Rejection> {
        let count = self.releases(project).count();
        let old = || self.releases(project).take((count + 1).saturating_sub(NEWEST_KEPT));
        let (is_full, is_old) =
            (count >= RELEASES_PER_PROJECT_MAX, |it: &Release| ctx.now.since_ms(it.at) >= KEPT_MS);
        if is_full || old().next().is_some_and(|it| is_old(it.1)) {
            let targets = self.environments(project).flat_map(|it| self.targets(project, it.0));
            let stays = targets
                .flat_map(|(_, it)| it.history.iter().chain(it.rollout.as_ref().map(|it| &it.new)));
            let used = BTreeSet::from_iter(
                stays
                    .map(|it| it.release)
                    .chain(self.deploy_requests(project).map(|it| it.1.release)),
            );
            let free = || old().filter(|it| !used.contains(&it.0));
            let mut gone = Vec::from_iter(
                free().take_while(|it| is_old(it.1)).take(EVICTED_MAX).map(|it| it.0),
            );
            if is_full && gone.is_empty() {
                gone.extend(free().min_by_key(|it| it.1.tenancy.trust).map(|it| it.0));
            }
            self.releases.remove_all(gone.into_iter().map(|number| (project, number)).collect());
        }
        check_capacity(
            "releases in the project",
            self.releases(project).count(),
            RELEASES_PER_PROJECT_MAX,
        )?;
        check_capacity("releases", self.releases.len(), RELEASES_MAX)
    }
}
