//! Notifies the tasks that watch a run when its state or progress changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use steading_model::RunId;
use steading_raft::Replica;
use tokio::sync::watch;

use crate::util::leadership::Leadership;

/// Minimum interval between notifications on a follower.
const COALESCE: Duration = Duration::from_millis(30);

/// One notification channel for each run that is being watched.
#[derive(Debug, Default)]
pub(crate) struct RunWatch {
    runs: Mutex<BTreeMap<RunId, watch::Sender<u64>>>,
}

impl RunWatch {
    /// Returns a receiver that changes whenever the run's rows or progress may have changed. Read
    /// the state after this call, and again after each change.
    pub(crate) fn subscribe(&self, run: RunId) -> watch::Receiver<u64> {
        let mut runs = self.runs.lock();
        // Drop unused channels here, because finished and nonexistent runs never get another
        // notification.
        runs.retain(|_, sender| sender.receiver_count() > 0);
        runs.entry(run).or_insert_with(|| watch::Sender::new(0)).subscribe()
    }

    /// Notifies the run's watchers.
    pub(crate) fn changed(&self, run: RunId) {
        let mut runs = self.runs.lock();
        let Some(sender) = runs.get(&run) else {
            return;
        };
        if sender.receiver_count() == 0 {
            runs.remove(&run);
        } else {
            sender.send_modify(|count| *count += 1);
        }
    }

    /// Notifies all watchers, for use when it is unknown which runs changed.
    pub(crate) fn all_changed(&self) {
        let mut runs = self.runs.lock();
        runs.retain(|_, sender| sender.receiver_count() > 0);
        for sender in runs.values() {
            sender.send_modify(|count| *count += 1);
        }
    }
}

/// While this coordinator is a follower, notifies all watchers on every state change. Only the
/// leader receives the effects that identify which runs changed.
pub(crate) async fn follow(
    replica: Replica,
    leadership: Leadership,
    watch: Arc<RunWatch>,
) -> anyhow::Result<()> {
    let mut changes = replica.changes();
    while changes.changed().await.is_ok() {
        if leadership.term().is_err() {
            watch.all_changed();
            tokio::time::sleep(COALESCE).await;
        }
    }
    anyhow::bail!("the Raft replica stopped unexpectedly: see the coordinator's log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_runs_watchers_wake_and_unused_channels_are_dropped() {
        let watch = RunWatch::default();
        let (one, two) = (RunId::from_counter(1), RunId::from_counter(2));
        let (first, second) = (watch.subscribe(one), watch.subscribe(two));
        watch.changed(one);
        assert!(first.has_changed().unwrap());
        assert!(!second.has_changed().unwrap());
        watch.all_changed();
        assert!(second.has_changed().unwrap());
        drop((first, second));
        watch.changed(one);
        watch.all_changed();
        assert!(watch.runs.lock().is_empty());
    }
}
