//! Checks whether this machine can run jobs at all. A broken agent would fail each job at once, ask
//! for the next, and so fail the whole queue.
//!
//! An agent without node or bash still accepts jobs. It announces the missing program with a label,
//! and the coordinator prefers other agents. Excluding the agent would block jobs that need neither
//! program. Failing the job and retrying it on another agent would not work either: if no agent has
//! node, every attempt would repeat the job's earlier steps.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

use steading_base::{blocking, check_writable};
use steading_model::labels::{NO_BASH_LABEL, NO_NODE_LABEL};

use crate::session::Agent;

/// Approximate number of file descriptors that starting a job requires.
const DESCRIPTORS_NEEDED: usize = 8;

/// How long the disk may hang before the agent stops accepting jobs. After `HUNG`, the agent exits,
/// because it would otherwise hold its jobs forever without enforcing their timeouts.
const SLOW: Duration = Duration::from_secs(30);
const HUNG: Duration = Duration::from_secs(300);

impl Agent {
    /// Tests the resources that every job needs, and returns the fault, if any. The agent accepts
    /// no jobs while there is a fault.
    ///
    /// # Errors
    ///
    /// The disk is not responding.
    pub(crate) async fn check_health(&self) -> anyhow::Result<Option<String>> {
        let (dir, own) = (self.config.data_dir.display(), self.config.data_dir.clone());
        let mut tried = Box::pin(blocking(move || check_resources(&own)));
        let tried = match tokio::time::timeout(SLOW, &mut tried).await {
            Ok(tried) => tried,
            Err(_) => {
                self.disk_monitor
                    .set_fault(Some(format!("the disk that holds `{dir}` is not responding")));
                let late = tokio::time::timeout(HUNG, tried).await;
                late.map_err(|_| {
                    anyhow::anyhow!(
                        "the disk that holds `{dir}` is not responding; fix the disk and restart \
                         the agent"
                    )
                })?
            }
        };
        let fault = tried.unwrap_or_else(|_| Err("cannot start new threads".to_owned())).err();
        self.disk_monitor.set_fault(fault.clone());
        Ok(fault)
    }

    /// Looks for Node.js. Call this before computing the [labels for missing
    /// programs](Self::missing_program_labels).
    pub(crate) async fn look_for_node(&self) {
        let path = self.inherited.get("PATH").map_or("", String::as_str);
        if self.config.actions.can_fetch()
            && let Err(why) = self.library.node(path, self.config.user.slot_user(0).is_some()).await
        {
            tracing::warn!(
                why,
                "Node.js is unavailable; jobs that use actions will prefer other agents"
            );
        }
    }

    /// Returns a label for each missing program, so that the scheduler prefers other agents for
    /// jobs that need the program.
    pub(crate) fn missing_program_labels<'a>(&self) -> impl Iterator<Item = &'a str> {
        let node = self.config.actions.can_fetch() && !self.library.has_node();
        let all = [(NO_NODE_LABEL, node), (NO_BASH_LABEL, !self.has_bash)];
        let is_of_farm = self.manages_disk_space();
        all.into_iter().filter_map(move |(label, lacks)| (lacks && is_of_farm).then_some(label))
    }
}

fn check_resources(data_dir: &Path) -> Result<(), String> {
    let files: io::Result<Vec<File>> = (0..DESCRIPTORS_NEEDED).map(|_| File::open("/")).collect();
    files.map_err(|error| format!("cannot open more files: {error}"))?;
    let thread = std::thread::Builder::new().spawn(|| ());
    let _ = thread.map_err(|error| format!("cannot start new processes: {error}"))?.join();
    for dir in ["work", "cas/tmp"].map(|it| data_dir.join(it)) {
        // A full disk is not a fault here. The disk monitor handles it.
        let is_full =
            |it: &io::Error| matches!(it.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        if let Some(error) = check_writable(&dir).err().filter(|it| !is_full(it)) {
            return Err(format!("cannot write to `{}`: {error}", dir.display()));
        }
    }
    Ok(())
}
