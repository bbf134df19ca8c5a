//! Tests of how an agent handles a full or missing disk.

use steading_capabilities::skip;

use super::job_isolation::is_root;
use super::*;

/// The `mount` option that sets the size of the test disk.
const SIZE: &str = "size=64m";

#[tokio::test]
async fn both_jobs_finish_when_one_fills_the_disk() {
    if !is_root() {
        return;
    }
    let Some((mut farm, _disk)) = on_a_small_disk(0).await else { return };
    farm.hello(&[]).await;
    let wait = "while [ ! -e GO ]; do sleep 0.01; done";
    farm.run(1, &["echo one; echo on >> MARK", wait, "echo two", "echo three"]).await;
    farm.until_marked().await;
    let fill = "head -c 1G /dev/zero > big || echo full; touch GO";
    farm.run_beside(2, &[1], &[fill, "echo more"]).await;
    // The jobs may finish in either order.
    let reports = [farm.completed().await, farm.completed().await];
    for report in reports {
        let job = report.lease.unwrap().job_id;
        assert_eq!(report.conclusion(), v1::Conclusion::Success, "{job}: {}", report.message);
        farm.result(&report);
    }
    assert_eq!(farm.log_of(1, 3), "three\n");
    assert!(farm.log(2).contains("No space left on device"), "{}", farm.log(2));
    // The space has been freed.
    farm.run(3, &["head -c 40M /dev/zero > some"]).await;
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
    farm.stop().await;
}

#[tokio::test]
async fn job_is_retried_if_another_job_had_filled_the_disk() {
    if !is_root() {
        return;
    }
    let Some((mut farm, _disk)) = on_a_small_disk(0).await else { return };
    farm.hello(&[]).await;
    let wait = "while [ ! -e GO1 ]; do sleep 0.01; done";
    // The job uses enough space to be a plausible culprit itself.
    let has = "head -c 10M /dev/zero > own";
    let write = format!("{has}; echo on >> MARK; {wait}; head -c 1M /dev/zero > small");
    let goes_on = "touch GO2; while [ ! -e GO3 ]; do sleep 0.01; done";
    let goes_on = StepSpec { condition: Some(text("always()")), ..run_step(goes_on) };
    farm.run_steps(1, vec![run_step(&write), goes_on]).await;
    farm.until_marked().await;
    let fill = "head -c 1G /dev/zero > big || touch GO1";
    let wait = "while [ ! -e GO2 ]; do sleep 0.01; done; exit 1";
    farm.run_beside(2, &[1], &[&format!("{fill}; {wait}")]).await;
    let report = farm.completed().await;
    assert_eq!(report.lease, Some(lease(2)));
    assert!(report.message.contains("disk was full, and this job was using"), "{}", report.message);
    std::fs::write(farm.dir.path().join("go3"), "").unwrap();
    assert_eq!(farm.released().await.lease, Some(lease(1)));
    farm.stop().await;
}

#[tokio::test]
async fn job_whose_log_fills_the_disk_fails_and_reports_lost_output() {
    if !is_root() {
        return;
    }
    let Some((mut farm, _disk)) = on_a_small_disk(54 << 20).await else { return };
    farm.hello(&[]).await;
    farm.run(1, &["yes $(seq 1000) | head -c 12M; exit 1"]).await;
    let report = farm.completed().await;
    assert!(report.message.contains("disk was full, and this job was using"), "{}", report.message);
    let told = farm.result(&report).annotations;
    assert!(told.iter().any(|it| it.message.contains("bytes of log output were lost")), "{told:?}");
    farm.stop().await;
}

#[tokio::test]
async fn agent_with_a_full_disk_declines_jobs_with_a_reason() {
    if !is_root() {
        return;
    }
    let Some((mut farm, disk)) = on_a_small_disk(62 << 20).await else { return };
    farm.hello(&[]).await;
    let reason = farm.answer(1).await.expect_err("there is no room");
    assert!(reason.contains("nearly full"), "{reason}");
    std::fs::remove_file(disk.0.join("ballast")).unwrap();
    let mut ticks = tokio::time::interval(Duration::from_millis(100));
    let mut jobs = 2..;
    let taken = async {
        loop {
            ticks.tick().await;
            let job = jobs.next().unwrap();
            if let Ok(sequence) = farm.answer(job).await {
                return farm.acknowledge(sequence, &[job]).await;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, taken).await.expect("there is room again");
    assert_eq!(farm.completed().await.conclusion(), v1::Conclusion::Success);
    farm.stop().await;
}

#[tokio::test]
async fn agent_returns_jobs_and_exits_if_its_directory_is_removed() {
    let mut farm = Farm::start_with(|config| config.blobs = OWN).await;
    farm.hello(&[]).await;
    farm.run(1, &["echo on >> MARK; sleep 1000"]).await;
    farm.until_marked().await;
    std::fs::remove_dir_all(farm.dir.path().join("agent")).unwrap();
    assert_eq!(farm.released().await.lease, Some(lease(1)));
    let ended = tokio::time::timeout(TIMEOUT, farm.agent.join_next()).await;
    let error = ended.expect("the agent ends").unwrap().unwrap().unwrap_err();
    assert!(error.to_string().contains("was removed or replaced"), "{error}");
}

#[tokio::test]
async fn artifact_larger_than_the_agents_store_is_uploaded() {
    let small = BlobsSetting::Own { bytes_max: 1 << 20 };
    let mut farm = Farm::start_with(|config| config.blobs = small).await;
    farm.hello(&[]).await;
    let make = "for at in 1 2 3 4; do yes $at | head -c 1M > $at; done";
    let upload = uses("actions/upload-artifact@v4", &[("path", "*")]);
    farm.run_steps(1, vec![run_step(make), upload]).await;
    let report = farm.completed().await;
    assert_eq!(report.conclusion(), v1::Conclusion::Success, "{}", farm.log_of(1, 1));
    farm.stop().await;
}

const OWN: BlobsSetting = BlobsSetting::Own { bytes_max: 1 << 30 };

struct Unmount(PathBuf);

impl Drop for Unmount {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg(&self.0).status();
    }
}

/// Starts a farm whose agent has two slots on a small dedicated disk, on which `taken` bytes are
/// already used.
async fn on_a_small_disk(taken: usize) -> Option<(Farm, Unmount)> {
    let disk = tempfile::tempdir().unwrap().keep();
    let mount = ["-t", "tmpfs", "-o", SIZE, "none"];
    let mounted = std::process::Command::new("mount").args(mount).arg(&disk).status();
    if !mounted.is_ok_and(|status| status.success()) {
        skip("root", "cannot mount a file system");
        return None;
    }
    let disk = Unmount(disk);
    std::fs::write(disk.0.join("ballast"), vec![0; taken]).unwrap();
    let folder = disk.0.join("agent");
    let farm = Farm::start_with(|config| {
        (config.data_dir, config.slots, config.blobs) = (folder, 2, OWN);
    });
    Some((farm.await, disk))
}

impl Farm {
    /// Runs a job while the agent also holds the jobs in `held`.
    async fn run_beside(&mut self, job: u64, held: &[u64], scripts: &[&str]) {
        self.offer(job, scripts).await;
        let sequence = self.accepted(job).await;
        self.acknowledge(sequence, &[held, &[job]].concat()).await;
    }

    /// Offers a job. Returns the sequence number of its acceptance, or the reason why it was
    /// declined.
    async fn answer(&mut self, job: u64) -> Result<u64, String> {
        self.offer(job, &["true"]).await;
        let answer =
            |event: &Event| matches!(event, Event::Message(Said::Accept(_) | Said::Decline(_)));
        match self.event(answer).await {
            Event::Message(Said::Accept(accept)) => Ok(accept.sequence),
            Event::Message(Said::Decline(decline)) => Err(decline.reason),
            other => panic!("no answer: {other:?}"),
        }
    }
}
