//! Tests log search and the web UI with many runs, many jobs and long logs. Each run prints 1 MB.
//!
//! Latency budgets are enforced only at full size, which needs a release build and an idle machine:
//! `STEADING_RUNS=10000 STEADING_JOBS=1000 STEADING_PROGRAM=$PWD/target/release/stead`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use serde_json::json;
use steading_protocol_tests::browser::Browser;
use steading_protocol_tests::test_farm::wait_until_idle;

use super::sign_in;
use crate::bridges::objects;
use crate::events::{Site, size};

/// A workflow that prints many distinct lines with some words common to all runs. The last line is
/// unique to the run.
const PRINTS: &str = r#"
on: push
jobs:
  noisy:
    runs-on: ubuntu-latest
    steps:
      - name: Print
        run: |
          awk -v run=$GITHUB_RUN_ID 'BEGIN { srand(run); for (line = 1; line <= 12600; line++)
            printf "test module_%03d::case_%05d ... \033[32mok\033[0m in %3d ms, request %08x, of many\n", line % 300, line, rand() * 999, rand() * 2^31
            printf "\033[31mWarning\033[0m: the mark of run%d, and%s\n", run, run % 1000 == 1 ? " a rare one" : " no other" }'
"#;

#[test]
#[ignore = "slow; `.ci/extended` runs it"]
fn log_search_filters_work_and_large_runs_render_quickly() {
    let Some(mut browser) = Browser::start() else { return };
    let (mut site, runs, jobs) =
        (Site::start(1), size("STEADING_RUNS", 4), size("STEADING_JOBS", 70));
    let (dir, next) = (site.farm.farm().project("source", PRINTS, &[]), AtomicU64::new(1));
    site.run(PRINTS, &[], "");
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                // Submit one run fewer, so that the large run below still fits within the retention
                // limit.
                while next.fetch_add(1, Ordering::Relaxed) < runs - 1 {
                    let run =
                        site.stead(&format!("submit --project web --ref other {}", dir.display()));
                    site.stead(&format!("watch {}", run.trim()));
                }
            });
        }
    });
    let indexes = site.farm.data_dir(0).join("search");
    while std::fs::read_dir(&indexes).map_or(0, Iterator::count) < runs as usize - 1 {
        let before = std::fs::read_dir(&indexes).map_or(0, Iterator::count);
        site.until("more indexes", || {
            std::fs::read_dir(&indexes).map_or(0, Iterator::count) > before.min(runs as usize - 2)
        });
    }
    let found = |site: &Site, words: &str| {
        Vec::from_iter(
            objects(
                &site.farm,
                &Vec::from_iter(format!("search --project web --json {words}").split(' ')),
            )
            .iter()
            .map(|it| format!("{} {}", it["run"].as_str().unwrap(), it["line"])),
        )
    };
    assert_eq!(found(&site, "warning RUN1"), ["run-1 12601"]);
    assert_eq!(found(&site, "case_12599 --ref main --job NOIS --since 1d"), ["run-1 12599"]);
    assert_eq!(found(&site, "module_007 -n 7").len(), 7);
    for words in ["run1 --job other", "run1 --until 1d", "run1 --ref other", "run1-rare", "arning"]
    {
        assert_eq!(site.try_stead(&format!("search --project web {words}")).0, 1, "{words}");
    }

    let on = site.json()("/projects/web/search?q=case_12599&from=1.1.1.0.7.1000");
    assert_eq!(
        on["found"]["hits"][0]["line"], 13_599,
        "it goes on within a log, by the count that it is told: {on}"
    );

    let legs = |count: u64| json!({"matrix": {"leg": Vec::from_iter(0..count)}});
    let job = |needs: &[String], count| json!({"needs": needs, "runs-on": "ubuntu-latest", "strategy": legs(count), "steps": [{"run": "echo fine"}]});
    let all = (0..10).map(|it| {
        (
            format!("stage{it}"),
            job(&Vec::from_iter((it > 0).then(|| format!("stage{}", (it - 1) / 2))), jobs / 10),
        )
    });
    let large = site.run(
        &json!({"on": "push", "jobs": serde_json::Map::from_iter(all)}).to_string(),
        &[],
        "",
    );
    sign_in(&site, &mut browser);
    let source = "(function look() { requestAnimationFrame(() => document.querySelector('.lens, .hits, .rows, .next') ? setTimeout(() => window.seenMs = performance.now()) : look()) })()";
    browser.call("Page.addScriptToEvaluateOnNewDocument", json!({"source": source}));
    let mut timed = |path: &str, most: f64| {
        let times = [(); 5].map(|()| {
            browser.call("Page.navigate", json!({"url": "about:blank"}));
            (runs >= 10_000).then(wait_until_idle);
            browser.leave(|it| {
                it.call("Page.navigate", json!({"url": format!("{}{path}", site.front.url)}));
                // Wait until the machine is idle, because polling the browser 100 times per second
                // would delay rendering.
                (runs >= 10_000).then(wait_until_idle);
            });
            browser.wait_until("window.seenMs");
            browser.value("window.seenMs").as_f64().unwrap().round()
        });
        println!(
            "{path}: on the screen after {times:?} ms, of {most}; {} hits, and {} more to search",
            browser.value("document.querySelectorAll('.hits .number').length"),
            browser.text().contains("Search older logs")
        );
        times.iter().all(|ms| *ms <= most)
    };
    let mut held = vec![timed("/projects/web", 200.0)];
    held.extend(
        ["ok", "rare", "run1", "nowhere"]
            .map(|word| timed(&format!("/projects/web/search?q={word}"), 1_000.0)),
    );
    held.push(timed(&format!("/runs/{large}"), 200.0));
    assert!(browser.text().contains(&format!("{jobs} jobs")));
    for (lens, drawn) in
        [("Waterfall", ".falls"), ("Graph", ".graph"), ("Tree", ".group")].repeat(3)
    {
        browser.value(&format!(
            "window.tookMs = 0; addEventListener('click', (click) => (function look() {{ requestAnimationFrame(() => document.querySelector('{drawn}') ?
               setTimeout(() => tookMs = performance.now() - click.timeStamp) : look()) }})(), {{once: true}})"
        ));
        (runs >= 10_000).then(wait_until_idle);
        browser.click(lens, 0);
        browser.wait_until("window.tookMs");
        let ms = browser.value("tookMs").as_f64().unwrap().round();
        println!("{lens}: {ms} ms, of 100");
        held.push(ms <= 100.0);
    }
    let bytes: u64 = std::fs::read_dir(&indexes)
        .unwrap()
        .map(|it| it.unwrap().metadata().map_or(0, |it| it.len()))
        .sum();
    println!(
        "{runs} runs, {jobs} jobs: indexes of {} MB; the coordinator had {} MB at most",
        bytes >> 20,
        site.farm.peak_memory(0) >> 20
    );

    // A leader without search indexes returns the same results.
    site.farm.kill_9(0);
    std::fs::remove_dir_all(&indexes).unwrap();
    std::fs::write(&indexes, "no folder").unwrap();
    site.farm.start_coordinator(0);
    let began = Instant::now();
    assert_eq!(found(&site, "warning RUN1"), ["run-1 12601"]);
    println!("without indexes the oldest line takes {:?}", began.elapsed());
    assert!(runs < 10_000 || held.iter().all(|it| *it), "{held:?}");
}
