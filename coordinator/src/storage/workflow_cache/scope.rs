//! Decides which `actions/cache` entries a job may read, and where the job writes.
//!
//! A run's branches are its own ref, the target of its pull request, and the default branch.
//!
//! | Trust level | Reads, in order | Writes to |
//! | --- | --- | --- |
//! | Trusted | The entries of trusted runs for each branch | Its own branch |
//! | Regular | For each branch, the entries of regular runs and then of trusted runs | The regular entries of its own branch |
//! | Untrusted | The entries of its pull request, then each branch's entries from trusted runs | Its pull request |
//!
//! Legacy runs without a project keep the old layout, which is keyed by project name.

use std::collections::BTreeMap;

use steading_core::{ForgeJob, Tenancy};
use steading_model::{ProjectId, ProjectName, Space, Trust};
use steading_workflow::cache_refs;

use super::CACHES_DIR;

/// The cache entries that a job can access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    pub(crate) space: Space,
    /// The branches to search, in order. The job writes only to the first.
    pub(crate) branches: Vec<Branch>,
    /// The agent that makes the request.
    pub(crate) agent: String,
    pub(crate) run: u64,
    /// Maps each quarantined agent to the start of its quarantine, in Unix milliseconds. Entries
    /// that the agent saved since then are rejected.
    pub(crate) quarantined: BTreeMap<String, u64>,
}

/// The entries that runs of one trust level saved for one ref.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Branch {
    /// The directory of the entries. All entries in a directory share one size quota.
    pub(super) folder: String,
    pub(super) name: String,
    /// Whether the job may delete an entry by reporting that its content is missing.
    pub(super) may_remove: bool,
}

impl Scope {
    /// `github` is the `github` context of the job's run.
    pub(crate) fn new(
        cluster: &str,
        project: &ProjectName,
        tenancy: Option<&Tenancy>,
        github: &serde_json::Value,
    ) -> Self {
        let refs = cache_refs(github);
        let Some(tenancy) = tenancy else {
            // Project names never contain `=`, so the replacement cannot cause a collision.
            let folder = format!("{cluster}.{project}").replace('/', "=");
            let branch = |name| Branch { folder: folder.clone(), name, may_remove: true };
            return Self { branches: refs.into_iter().map(branch).collect(), ..Self::default() };
        };
        Self::of_refs(cluster, tenancy, &refs)
    }

    /// Returns the scope of a job that comes from a forge's own CI. The branch names are prefixed
    /// with the forge and the repository, so they cannot collide with other jobs' branch names.
    pub(crate) fn of_forge(cluster: &str, project: ProjectId, url: &str, job: &ForgeJob) -> Self {
        let server = url.split('/').nth(2).unwrap_or(url);
        let refs: Vec<String> = job.refs.iter().map(|name| format!("{server} {name}")).collect();
        let own = refs.first().map_or("", String::as_str);
        Self::of_refs(cluster, &Tenancy::new(project, job.trust, true, own), &refs)
    }

    fn of_refs(cluster: &str, tenancy: &Tenancy, refs: &[String]) -> Self {
        let branch = |of: Trust, name: &str| {
            // Project names never contain `+`. Untrusted runs have a separate directory and quota,
            // so they cannot evict other runs' entries.
            let apart = if of == Trust::Foreign { "+foreign" } else { "" };
            let folder = format!("{cluster}+{}{apart}", tenancy.project.counter());
            // Regular runs with a verified ref use separate entries, so that a run that merely
            // claims the same ref cannot poison their cache.
            let mark = if of == Trust::Own && tenancy.vouched { "+vouched" } else { "" };
            Branch { folder, name: format!("{of}{mark} {name}"), may_remove: of == tenancy.trust }
        };
        let mut branches = Vec::new();
        if tenancy.trust == Trust::Foreign {
            branches.push(branch(Trust::Foreign, &tenancy.branch));
        }
        for name in refs {
            branches.extend((tenancy.trust == Trust::Own).then(|| branch(Trust::Own, name)));
            branches.push(branch(Trust::Trusted, name));
        }
        Self { space: tenancy.project.into(), branches, ..Self::default() }
    }
}

/// Returns the cache namespace that holds the content of the entries in `folder`.
pub(super) fn space_of(folder: &str) -> Space {
    let number = folder.split('+').nth(1).and_then(|number| number.parse().ok());
    number.map_or(Space::UNDIVIDED, Space::from_number)
}

impl Branch {
    /// Returns the ref without the trust level prefix.
    pub(super) fn git_ref(&self) -> &str {
        self.name.split_once(' ').map_or(&self.name, |(_, git_ref)| git_ref)
    }

    /// Returns the directory that holds this branch's entries for `version`.
    pub(super) fn version_dir(&self, version: &str) -> String {
        let hash = blake3::hash(format!("{}\n{version}", self.name).as_bytes()).to_hex();
        format!("{CACHES_DIR}/{}/{hash}", self.folder)
    }
}
