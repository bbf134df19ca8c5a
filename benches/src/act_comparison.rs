//! Compares `stead run` with `act`, which runs the same workflow files on one machine.
//!
//! Each sample times a whole process with warm caches, and the two programs alternate.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde_json::json;

use crate::local_runs::bare_loop;
use crate::report;

/// Measured runs of each program, after one warm-up run.
const SAMPLES: usize = 15;

/// Timeout for the container engine to remove a job's network.
const NETWORK_REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The two binaries to compare, and the directory for their test projects.
#[derive(Clone, Copy)]
pub(crate) struct ActComparison<'a> {
    pub(crate) stead: &'a Path,
    pub(crate) act: &'a Path,
    pub(crate) scratch: &'a Path,
}

impl ActComparison<'_> {
    /// Benchmarks two workflows without containers: a single `true` step, and a matrix of 20 jobs
    /// with five steps each.
    pub(crate) fn on_host(self) -> anyhow::Result<()> {
        // Evict both binaries from the page cache, as after a boot. A freshly copied binary may be
        // cached in larger pages than the other and therefore start faster.
        let path = std::env::var_os("PATH").unwrap_or_default();
        for program in [self.stead, self.act] {
            let on_path = std::env::split_paths(&path).map(|folder| folder.join(program));
            let file = on_path.chain([program.to_owned()]).find_map(|it| File::open(it).ok());
            let file = file.with_context(|| format!("cannot find `{}`", program.display()))?;
            file.sync_all()?;
            posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?;
        }
        let step = "      - run: 'true'\n";
        self.compare("act_trivial", &format!("    steps:\n{step}"), None, 0.35)?;
        let legs: Vec<usize> = (0..20).collect();
        let matrix =
            format!("    strategy: {{matrix: {{leg: {legs:?}}}}}\n    steps:\n{}", step.repeat(5));
        self.compare("act_matrix", &matrix, None, 0.15)?;
        // Baseline: the time to start the shells, which no runner can avoid.
        let shells = (0..SAMPLES).map(|_| bare_loop(legs.len() * 5));
        let shells = report::percentile(&mut shells.collect::<Result<Vec<_>, _>>()?, 0.5);
        report::print("matrix_shells_alone", &json!({ "bare_bash_ms": report::ms(shells) }));
        Ok(())
    }

    /// Benchmarks a two-step container job, with and without a service container.
    ///
    /// `image` must be available locally and contain `sh`, `sleep` and `tail`.
    pub(crate) fn in_containers(self, image: &str) -> anyhow::Result<()> {
        let steps = "      - run: echo it runs\n".repeat(2);
        let job = format!("    container: {image}\n    steps:\n{steps}");
        self.compare("act_container", &job, Some(image), 0.5)?;
        // Give the service a health check, as most real services have. Without a health check or a
        // port, the agent watches the service briefly before it starts the job.
        let options = "--entrypoint /bin/sh --interactive --health-cmd true --health-interval 1s";
        let service = format!("    services: {{idle: {{image: '{image}', options: {options}}}}}\n");
        self.compare("act_service", &(service + &job), Some(image), 0.5)
    }

    fn compare(
        self,
        name: &str,
        job: &str,
        image: Option<&str>,
        budget: f64,
    ) -> anyhow::Result<()> {
        let dir = self.scratch.join(name);
        std::fs::create_dir_all(dir.join(".github/workflows"))?;
        let text = format!("on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n{job}");
        std::fs::write(dir.join(".github/workflows/ci.yml"), text)?;
        let who = ["-c", "user.name=bench", "-c", "user.email=bench@example.org"];
        for words in [&["init"][..], &["add", "."], &["commit", "--message", "The workflow"]] {
            time(Command::new("git").args(who).args(words).current_dir(&dir))?;
        }
        let (mut stead, mut act) = (Command::new(self.stead), Command::new(self.act));
        stead.arg("run").current_dir(&dir);
        let platform = format!("ubuntu-latest={}", image.unwrap_or("-self-hosted"));
        act.args(["push", "-P", &platform, "--pull=false"]).current_dir(&dir);
        // Keep act off the network, so that its time does not depend on a request for updates.
        act.args(["--cache-server-addr", "127.0.0.1"]).env("ACT_DISABLE_VERSION_CHECK", "1");
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..=SAMPLES {
            if image.is_some() {
                // Run once untimed first. The measured run then includes the cost of starting at a
                // time when the container engine is still removing the previous run's network.
                time(&mut stead)?;
            }
            ours.push(time(&mut stead)?);
            if image.is_some() {
                wait_for_network_removal()?;
            }
            theirs.push(time(&mut act)?);
        }
        let [ours, theirs] = [ours, theirs].map(|mut all| report::percentile(&mut all[1..], 0.5));
        let figures = json!({
            "stead_ms": report::ms(ours),
            "act_ms": report::ms(theirs),
            "ratio_to_act": report::rounded(ours.as_secs_f64() / theirs.as_secs_f64()),
            "budget_ratio": budget,
        });
        report::print(name, &figures);
        Ok(())
    }
}

/// Waits until the engine has removed the networks of finished jobs, so that the removal does not
/// slow down `act`.
fn wait_for_network_removal() -> anyhow::Result<()> {
    let until = Instant::now() + NETWORK_REMOVAL_TIMEOUT;
    let list = ["network", "ls", "--quiet", "--filter", "label=steading.agent"];
    while !Command::new("docker").args(list).output().context("run docker")?.stdout.is_empty() {
        anyhow::ensure!(
            Instant::now() < until,
            "a job's network was not removed; is another run active?"
        );
    }
    Ok(())
}

fn time(command: &mut Command) -> anyhow::Result<Duration> {
    let start = Instant::now();
    let said = command.stdin(Stdio::null()).output().with_context(|| format!("run {command:?}"))?;
    let wall = start.elapsed();
    let [out, err] = [&said.stdout, &said.stderr].map(|said| String::from_utf8_lossy(said));
    anyhow::ensure!(said.status.success(), "{command:?} failed: {out}{err}");
    Ok(wall)
}
