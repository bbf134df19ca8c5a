//! Whose caches a job reads, and where it writes.
//!
//! | run | reads | writes |
//! | --- | --- | --- |
//! | trusted | what trusted runs saved for its branches | that of its own branch |
//! | own | for each of its branches what own runs saved, then what trusted ones did | the first |
//! | foreign | what its pull request saved, then what trusted runs did for its branches | the first |
//!
//! Its branches are its ref, the target of its pull request, and the default branch. A run from before
//! the farm had projects has them as they were, by the project's name.

use std::collections::BTreeMap;

use steading_core::{ForgeJob, Tenancy};
use steading_model::{ProjectId, ProjectName, Space, Trust};
use steading_pipeline::refs_of;

use super::FOLDER;

/// Whose caches a job sees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Scope {
    pub(crate) space: Space,
    /// Its own first, to which it writes.
    pub(crate) branches: Vec<Branch>,
    /// Who asks, and for which run.
    pub(crate) agent: String,
    pub(crate) run: u64,
    /// Agents, each with the time from which on what it saved is not believed, in milliseconds.
    pub(crate) quarantined: BTreeMap<String, u64>,
}

/// What runs of one kind saved for one ref.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Branch {
    /// Its entries share a bound with all others there.
    pub(super) folder: String,
    pub(super) name: String,
    /// The job's word counts that an entry's content is gone.
    pub(super) may_remove: bool,
}

impl Scope {
    /// `github`: the context of the job's run.
    pub(crate) fn new(
        cluster: &str,
        project: &ProjectName,
        tenancy: Option<&Tenancy>,
        github: &serde_json::Value,
    ) -> Self {
        let refs = refs_of(github);
        let Some(tenancy) = tenancy else {
            // No name of a project has a `=`.
            let folder = format!("{cluster}.{project}").replace('/', "=");
            let branch = |name| Branch { folder: folder.clone(), name, may_remove: true };
            return Self { branches: refs.into_iter().map(branch).collect(), ..Self::default() };
        };
        Self::of_refs(cluster, tenancy, &refs)
    }

    /// Of a job of a forge's CI. Its names have the forge and the repository before them, so that they are no other
    /// job's.
    pub(crate) fn of_forge(cluster: &str, project: ProjectId, url: &str, job: &ForgeJob) -> Self {
        let server = url.split('/').nth(2).unwrap_or(url);
        let refs: Vec<String> = job.refs.iter().map(|name| format!("{server} {name}")).collect();
        let own = refs.first().map_or("", String::as_str);
        Self::of_refs(cluster, &Tenancy::new(project, job.trust, true, own), &refs)
    }

    fn of_refs(cluster: &str, tenancy: &Tenancy, refs: &[String]) -> Self {
        let branch = |of: Trust, name: &str| {
            // Nor a `+`. Strangers fill a bound of their own, and so push out nobody else's entries.
            let apart = if of == Trust::Foreign { "+foreign" } else { "" };
            let folder = format!("{cluster}+{}{apart}", tenancy.project.counter());
            // Who merely says a ref leaves nothing for the runs of which that is known.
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

/// Whose blobs the entries of a folder name.
pub(super) fn space_of(folder: &str) -> Space {
    let number = folder.split('+').nth(1).and_then(|number| number.parse().ok());
    number.map_or(Space::UNDIVIDED, Space::from_number)
}

impl Branch {
    /// Without the kind of runs.
    pub(super) fn git_ref(&self) -> &str {
        self.name.split_once(' ').map_or(&self.name, |(_, git_ref)| git_ref)
    }

    /// Where its entries of a version lie.
    pub(super) fn shelf(&self, version: &str) -> String {
        let hash = blake3::hash(format!("{}\n{version}", self.name).as_bytes()).to_hex();
        format!("{FOLDER}/{}/{hash}", self.folder)
    }
}
