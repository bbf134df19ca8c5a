//! Compares caches, artifacts and cached steps with standard tools such as `cp` and `tar`. Both are
//! timed as steps of the same run, on the same files.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use steading_cas::hash::digest_of;
use steading_model::DigestFunction;

use crate::report;

/// Number of packages in the generated `node_modules` tree.
const PACKAGES: usize = 3_000;
const FILES_PER_PACKAGE: usize = 10;
const BYTES: [usize; 5] = [300, 700, 2_000, 6_000, 30_000];

const LARGE_BYTES: usize = 2_000_000_000;
const ROUNDS: usize = 5;

/// A workflow step that appends the current time, in nanoseconds, to the file `$SAID`.
const NOW: &str = "      - run: date +%s%N >> $SAID\n";

/// Compares restoring a cache of 30,000 files with extracting them using `tar` and zstd.
pub(crate) fn cache_restore(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let dir = scratch.join("restored");
    make_modules(&dir.join("modules"))?;
    let fill = format!(
        "      - run: cp -a '{0}/modules' . && tar -c modules | zstd -T0 > '{0}/modules.tzst'
      - uses: actions/cache/save@v5\n        with: {{key: modules, path: modules}}\n",
        dir.display()
    );
    let with = "        with: {key: modules, path: modules, fail-on-cache-miss: true}\n";
    let restore = format!("      - uses: actions/cache/restore@v5\n{with}");
    let tar = format!("      - run: zstd -dc '{}/modules.tzst' | tar -x\n", dir.display());
    let empty = "      - run: rm -rf modules\n";
    let round = [empty, NOW, &restore, NOW, empty, NOW, &tar, NOW].concat();
    let times = times(stead, &dir, &(fill + &round.repeat(ROUNDS)))?;
    let [mut ours, mut tar] = [0, 2].map(|at| spans(&times, 4, at));
    let [ours, tar] = [&mut ours, &mut tar].map(|all| report::percentile(all, 0.5));
    report::print(
        "cache_of_30000_files",
        &json!({
            "restore_p50_ms": report::ms(ours),
            "tar_zstd_p50_ms": report::ms(tar),
            "ratio": report::rounded(ours.as_secs_f64() / tar.as_secs_f64()),
            "budget_ratio": 0.6,
        }),
    );
    Ok(())
}

/// Compares a miss and a hit of a `cache: true` step in a workspace of 30,000 files with `cp -a` of
/// those files.
pub(crate) fn whole_workspace_step(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let dir = scratch.join("whole");
    make_modules(&dir.join("source/packages"))?;
    let round = |number: usize| {
        let [miss, hit] = ["miss", "hit"].map(|id| {
            format!(
                "      - id: {id}{number}
        run: echo at={number}$(date +%s%N) >> $GITHUB_OUTPUT
        env: {{SAID: ''}}
        x-steading: {{cache: true}}\n"
            )
        });
        let [made, found] =
            ["miss", "hit"].map(|id| format!("${{{{ steps.{id}{number}.outputs.at }}}}"));
        let check = format!("      - run: test {made} = {found} && rm -r copy\n");
        [NOW, &miss, NOW, &hit, NOW, "      - run: cp -a packages copy\n", NOW, &check].concat()
    };
    let rounds = String::from_iter((0..ROUNDS).map(round));
    let times = times(stead, &dir, &format!("      - uses: actions/checkout@v5\n{rounds}"))?;
    let [miss, hit, copy] = [0, 1, 2].map(|at| report::percentile(&mut spans(&times, 4, at), 0.5));
    report::print(
        "cached_step_in_30000_files",
        &json!({
            "miss_p50_ms": report::ms(miss),
            "hit_p50_ms": report::ms(hit),
            "cp_a_p50_ms": report::ms(copy),
            "miss_ratio": report::rounded(miss.div_duration_f64(copy)),
            "hit_ratio": report::rounded(hit.div_duration_f64(copy)),
        }),
    );
    Ok(())
}

/// Compares uploading and downloading a 2 GB artifact with copying and hashing the file.
pub(crate) fn artifact(stead: &Path, scratch: &Path) -> anyhow::Result<()> {
    let dir = scratch.join("artifact");
    fs::create_dir_all(&dir)?;
    let large = dir.join("large");
    let mut bytes = vec![0_u8; LARGE_BYTES];
    let mut state = 1_u64;
    for word in bytes.as_chunks_mut().0 {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        *word = state.to_le_bytes();
    }
    fs::write(&large, &bytes)?;
    let mut hashed = Vec::new();
    for _ in 0..ROUNDS {
        let start = Instant::now();
        digest_of(DigestFunction::Blake3, &bytes);
        hashed.push(start.elapsed());
    }
    drop(bytes);
    let copy = format!("      - run: cp '{}' large\n", large.display());
    let up = "      - uses: actions/upload-artifact@v7\n        with: {name: large, path: large}\n";
    let down = "      - uses: actions/download-artifact@v8\n        with: {name: large}\n";
    let (sync, rm) = ("      - run: sync\n", "      - run: rm large\n");
    // Run `sync` first, so that earlier writes do not slow down the timed steps.
    let steps = [sync, NOW, &copy, NOW, sync, NOW, up, NOW, rm, NOW, down, NOW];
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        // Start with an empty store, because a store that already has the file would skip the
        // upload.
        let _ = fs::remove_dir_all(dir.join("data"));
        times.extend(self::times(stead, &dir, &steps.concat())?);
    }
    let median = |at: usize| report::percentile(&mut spans(&times, 6, at), 0.5);
    let (copy, up, down) = (median(0), median(2), median(4));
    let plain = copy + report::percentile(&mut hashed, 0.5);
    let ratio = |time: Duration| report::rounded(time.as_secs_f64() / plain.as_secs_f64());
    report::print(
        "artifact_of_2_gb",
        &json!({
            "cp_and_blake3_p50_ms": report::ms(plain),
            "up_p50_ms": report::ms(up),
            "down_p50_ms": report::ms(down),
            "up_ratio": ratio(up),
            "down_ratio": ratio(down),
            "budget_ratio": 1.5,
        }),
    );
    Ok(())
}

/// Splits `times` into rounds of `count` timestamps, and returns each round's interval from
/// timestamp `at` to the next.
fn spans(times: &[u64], count: usize, at: usize) -> Vec<Duration> {
    let rounds = times.chunks_exact(count);
    rounds.map(|round| Duration::from_nanos(round[at + 1] - round[at])).collect()
}

/// Runs a job with the given steps and returns the timestamps that the steps recorded.
fn times(stead: &Path, dir: &Path, steps: &str) -> anyhow::Result<Vec<u64>> {
    let said = dir.join("said");
    let pipeline = format!(
        "on: push\njobs:\n  a:\n    runs-on: ubuntu-latest\n    env: {{SAID: '{}'}}\n    steps:\n{steps}",
        said.display()
    );
    let source = dir.join("source");
    fs::create_dir_all(&source)?;
    fs::write(source.join("ci.yml"), pipeline)?;
    let _ = fs::remove_file(&said);
    let mut run = Command::new(stead);
    run.args(["run", "ci.yml", "--source=.", "--data-dir", "../data"]).current_dir(&source);
    let out = run.output().context("run stead")?;
    let told = String::from_utf8_lossy(&out.stdout);
    anyhow::ensure!(out.status.success(), "{told}{}", String::from_utf8_lossy(&out.stderr));
    let said = fs::read_to_string(&said)?;
    said.lines().map(|line| Ok(line.parse()?)).collect()
}

fn make_modules(dir: &Path) -> anyhow::Result<()> {
    for folder in 0..PACKAGES {
        let folder_dir = dir.join(format!("package{folder:04}/lib"));
        fs::create_dir_all(&folder_dir)?;
        for file in 0..FILES_PER_PACKAGE {
            let line =
                format!("export const part{folder}_{file} = require('{}');\n", file * folder);
            let bytes = BYTES[(folder + file) % BYTES.len()];
            fs::write(folder_dir.join(format!("{file}.js")), line.repeat(bytes / line.len() + 1))?;
        }
    }
    Ok(())
}
