//! Detects notices that the machine is about to be preempted.
//!
//! Notices come from GCE's metadata server, or from a file that an operator or another cloud's hook
//! creates. The embedding program handles the third source, `SIGTERM`.
//!
//! A missed notice wastes one job attempt, but a false notice leaves the machine idle. Only an
//! exact match therefore counts as a notice, and a failed request never does.

pub mod gce;

use std::path::{Path, PathBuf};
use std::time::Duration;

use steading_base::await_or_pending;

/// Poll interval for the notice file. It is a small fraction of the shortest notice period.
const FILE_POLL: Duration = Duration::from_millis(100);

/// Interval for checking whether a notice that was already active at startup has been withdrawn.
const ACTIVE_NOTICE_POLL: Duration = Duration::from_secs(1);

/// The sources of preemption notices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preemption {
    /// A file whose existence signals preemption.
    pub file: Option<PathBuf>,
    /// `HOST` or `HOST:PORT` of GCE's metadata server.
    pub gce: Option<String>,
}

impl Preemption {
    /// Waits until no notice is active. A service manager immediately restarts an agent that exited
    /// because of a notice, and the restarted agent must not accept jobs.
    pub(crate) async fn wait_until_clear(&self, health: &crate::telemetry::Health) {
        let mut is_told = false;
        while let Some(notice) = self.active_notice().await {
            health
                .set_unready_reason(Some(format!("the machine has a preemption notice: {notice}")));
            if !std::mem::replace(&mut is_told, true) {
                tracing::warn!(notice, "not accepting jobs while the preemption notice is active");
            }
            tokio::time::sleep(ACTIVE_NOTICE_POLL).await;
        }
        health.set_unready_reason(None);
    }

    async fn active_notice(&self) -> Option<String> {
        if let Some(path) = &self.file
            && tokio::fs::try_exists(path).await.unwrap_or(false)
        {
            return Some(format!("the file `{}`", path.display()));
        }
        gce::active_notice(self.gce.as_ref()?).await.map(str::to_owned)
    }

    /// Waits for the first notice, and returns the name of its source. Never completes if no source
    /// is configured.
    pub async fn wait_for_notice(&self) -> &'static str {
        tokio::select! {
            () = await_or_pending(self.file.as_deref().map(appears)) => "file",
            notice = await_or_pending(self.gce.as_deref().map(gce::noticed)) => notice,
        }
    }
}

async fn appears(path: &Path) {
    let mut ticks = tokio::time::interval(FILE_POLL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // Treat an inaccessible file as absent.
        if tokio::fs::try_exists(path).await.unwrap_or(false) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_that_appears_is_a_notice() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notice");
        let preemption = Preemption { file: Some(path.clone()), gce: None };
        let none = tokio::time::timeout(FILE_POLL * 2, preemption.wait_for_notice()).await;
        assert!(none.is_err());
        std::fs::write(&path, "").unwrap();
        assert_eq!(preemption.wait_for_notice().await, "file");
    }
}
