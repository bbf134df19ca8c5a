//! Compares a step cache miss and a hit with the same step run without the cache.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;

use super::{make_tree, output};
use crate::report;

const ROUNDS: usize = 5;

/// The size of the generated npm project.
const PACKAGES: usize = 25;
const FILES_PER_PACKAGE: usize = 100;

const C_EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/examples/c-program");

/// Times a C compilation, an npm installation, steps that use many paths, and the C example.
pub(crate) fn measure(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let scratch = tempfile::tempdir_in(scratch)?;
    let project = |name: &str| Project::new(stead, &scratch.path().join(name));

    let compile = project("compile")?;
    output(Command::new("cp").arg("-r").arg(format!("{C_EXAMPLE}/.")).arg(&compile.source))?;
    compile.compare("compile", "cc -std=c23 -O2 -c src/*.c tests/*.c", ROUNDS)?;
    compile.compare_example()?;

    let install = project("install")?;
    make_packages(&install.source)?;
    let npm = "npm install --offline --no-audit --no-fund --no-update-notifier ./packages/*.tgz";
    install.compare("install", npm, ROUNDS)?;

    for (files, rounds) in [(1_000, ROUNDS), (20_000, 3), (200_000, 1)] {
        let read = project(&format!("read-{files}"))?;
        make_tree(&read.source.join("files"), files, 256)?;
        let script = "find files -type f -exec cat {} + | cksum";
        read.compare(&format!("read_{files}_files"), script, rounds)?;
    }
    Ok(())
}

/// A source directory with its own data directory.
struct Project<'a> {
    stead: &'a Path,
    source: std::path::PathBuf,
}

/// One run of a step.
struct Sample {
    took: Duration,
    /// The peak memory of `stead run`, in MiB.
    peak_mib: u64,
}

impl<'a> Project<'a> {
    fn new(stead: &'a Path, dir: &Path) -> anyhow::Result<Self> {
        let source = dir.join("source");
        fs::create_dir_all(&source)?;
        Ok(Self { stead, source })
    }

    /// Alternates between uncached runs, misses and hits. Each miss is forced by changing a comment
    /// in the script.
    fn compare(&self, name: &str, script: &str, rounds: usize) -> anyhow::Result<()> {
        let mut samples = [Vec::new(), Vec::new(), Vec::new()];
        for round in 0..rounds {
            let script = format!("{script} # {round}");
            for (index, samples) in samples.iter_mut().enumerate() {
                samples.push(self.run_step(&script, index > 0, index == 2)?);
            }
        }
        let first_miss = samples[1][0].took;
        let peaks = samples.each_ref().map(|all| all.iter().map(|it| it.peak_mib).max());
        let [uncached, miss, hit] = samples
            .map(|all| report::percentile(&mut Vec::from_iter(all.iter().map(|it| it.took)), 0.5));
        let figures = json!({
            "uncached_ms": report::ms(uncached),
            "first_miss_ms": report::ms(first_miss),
            "miss_ms": report::ms(miss),
            "hit_ms": report::ms(hit),
            "miss_ratio": report::rounded(miss.div_duration_f64(uncached)),
            "peak_mib": {"uncached": peaks[0], "miss": peaks[1], "hit": peaks[2]},
        });
        report::print(&format!("observed_{name}"), &figures);
        Ok(())
    }

    /// Measures the step's duration from timestamps that the steps before and after it print. The
    /// result therefore includes the startup time of one additional step.
    fn run_step(&self, script: &str, is_cached: bool, is_hit: bool) -> anyhow::Result<Sample> {
        let now = json!({"run": "echo time=$(date +%s%N)"});
        let step = json!({"run": script, "x-steading": {"cache": is_cached}});
        let steps = json!([{"uses": "actions/checkout@v6"}, now, step, now]);
        let job = json!({"runs-on": "ubuntu-latest", "steps": steps});
        fs::write(
            self.source.join("ci.yml"),
            json!({"on": "push", "jobs": {"a": job}}).to_string(),
        )?;
        let mut time = Command::new("time");
        time.args(["--format", "peak=%M"]).arg(self.stead);
        let (_, log) = self.run(&mut time, &["ci.yml", "--verbose"])?;
        anyhow::ensure!(log.contains("(cached)") == is_hit, "unexpected hit or miss: {log}");
        let numbers = |label: &'static str| {
            log.lines().filter_map(move |line| line.split_once(label)?.1.parse::<u64>().ok())
        };
        let (start, end) =
            numbers("time=").min().zip(numbers("time=").max()).context("no times")?;
        let peak_mib = numbers("peak=").next().context("no peak memory")? >> 10;
        Ok(Sample { took: Duration::from_nanos(end - start), peak_mib })
    }

    /// Compares whole runs of the example's workflow, with all hits and without the cache.
    fn compare_example(&self) -> anyhow::Result<()> {
        let cached = ".steading/pipelines/main.yml";
        let workflow = fs::read_to_string(self.source.join(cached))?;
        fs::write(self.source.join("plain.yml"), workflow.replace("cache: true", "cache: false"))?;
        let time = |file| anyhow::Ok(self.run(&mut Command::new(self.stead), &[file])?.0);
        time(cached)?;
        let (mut uncached, mut hits) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            uncached.push(time("plain.yml")?);
            hits.push(time(cached)?);
        }
        let [uncached, hits] = [uncached, hits].map(|mut all| report::percentile(&mut all, 0.5));
        let figures = json!({
            "uncached_ms": report::ms(uncached),
            "hits_ms": report::ms(hits),
            "hits_ratio": report::rounded(hits.div_duration_f64(uncached)),
        });
        report::print("observed_c_example", &figures);
        Ok(())
    }

    /// Appends the arguments of `stead run` to `command` and runs it. Returns the duration and the
    /// combined stdout and stderr.
    fn run(&self, command: &mut Command, arguments: &[&str]) -> anyhow::Result<(Duration, String)> {
        command.arg("run").args(arguments).args(["--source=.", "--data-dir", "../data"]);
        let start = Instant::now();
        let out = command.current_dir(&self.source).output().context("run stead")?;
        let log = String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).into_owned();
        anyhow::ensure!(out.status.success(), "{log}");
        Ok((start.elapsed(), log))
    }
}

/// Writes an empty npm project, and the archives of its packages.
fn make_packages(source: &Path) -> anyhow::Result<()> {
    fs::create_dir(source.join("packages"))?;
    fs::write(source.join("package.json"), "{}")?;
    let unpacked = tempfile::tempdir()?;
    let package = unpacked.path().join("package");
    for number in 0..PACKAGES {
        make_tree(&package, FILES_PER_PACKAGE, 4 << 10)?;
        let manifest = json!({"name": format!("package-{number}"), "version": "1.0.0"});
        fs::write(package.join("package.json"), manifest.to_string())?;
        let archive = source.join(format!("packages/{number}.tgz"));
        output(Command::new("tar").arg("czf").arg(archive).arg("package").current_dir(&unpacked))?;
    }
    Ok(())
}
