//! Sets up and flushes a job's background cache activity: the uploads of step results, and the
//! cache proxy for build tools.

use std::sync::Arc;

use steading_cas::client::actions::Actions;
use steading_model::limits::JOB_LOG_STREAM;
use steading_workflow::CacheMode;
use steading_workflow::job::credentials::{TOKEN, is_implicit};

use crate::cache_proxy::JobCacheProxy;
use crate::logs::JobLogs;
use crate::session::leases::HeldLease;
use crate::session::offered_job::Job;
use crate::step_cache::Uploads;

/// Secrets that hold the per-job token when GitHub, Gitea or Forgejo dispatched the job. These
/// tokens expire with the job.
const FORGE_TOKENS: [&str; 3] = ["GITHUB_TOKEN", "GITEA_TOKEN", "FORGEJO_TOKEN"];

/// The background cache services of one job. Dropping this value stops them.
pub(crate) struct CacheServices {
    /// Uploads step results in the background. `None` if the coordinator runs in this process.
    pub(crate) write_behind: Option<Arc<Uploads>>,
    /// The prefix of the REAPI instance names that the job may use. `None` if the job has no cache
    /// proxy.
    pub(crate) tool_scope: Option<String>,
    /// The cache proxy. `None` for a run from release 0.1.0, which had no projects.
    pub(crate) cache_proxy: Option<Arc<JobCacheProxy>>,
}

impl CacheServices {
    pub(crate) fn new(job: &Job, held: &HeldLease, actions: &Actions) -> Self {
        let is_remote = matches!(actions, Actions::Remote(_));
        // The REAPI instance name for the job's build tools. A remote coordinator derives from it
        // which parts of the cache the job may access.
        let scope = job.space.project().map(|_| match is_remote {
            true => format!("{}/job-{}", job.space, held.lease.job_id),
            false => format!("{}/trusted", job.space),
        });
        // Make the cache read-only by default for a job with lasting credentials. Build tools store
        // their logs in the cache unmasked, and runs from forks can read them.
        let expires = |name: &str| job.spec.kind().is_bridged() && FORGE_TOKENS.contains(&name);
        let lasting = || job.secrets.iter().filter(|(name, _)| !expires(name));
        let has_credentials =
            job.spec.has_identity() || lasting().any(|(name, _)| !is_implicit(name));
        let token = lasting().find(|(name, _)| name.eq_ignore_ascii_case(TOKEN));
        let token = token.map(|(_, value)| value.trim().to_owned());
        let token = token.filter(|it| is_remote && job.spec.cache_mode.is_none() && !it.is_empty());
        let mode = job.spec.cache_mode.unwrap_or(if is_remote && has_credentials {
            CacheMode::Read
        } else {
            CacheMode::Write
        });
        let proxy = |scope| {
            Arc::new(JobCacheProxy::new(job.blobs.clone(), actions.clone(), scope, mode, token))
        };
        Self {
            write_behind: is_remote.then(Arc::default),
            tool_scope: scope.clone(),
            cache_proxy: scope.map(proxy),
        }
    }

    /// Waits for the pending uploads, unless the job is stopped or cancelled.
    pub(crate) async fn finish(self, held: &HeldLease, logs: &JobLogs) {
        let results = async {
            let Some(uploads) = &self.write_behind else { return Vec::new() };
            uploads.finish().await.into_iter().map(|note| format!("[steading] {note}")).collect()
        };
        let entries = async { self.cache_proxy.as_ref()?.finish().await };
        let (results, entries) = tokio::select! {
            biased;
            lines = async { tokio::join!(results, entries) } => lines,
            () = held.signals.stop.cancelled() => return,
            () = held.signals.cancel.cancelled() => return,
        };
        for line in results.into_iter().chain(entries) {
            logs.append(JOB_LOG_STREAM, format!("{line}\n").as_bytes());
        }
    }
}
