//! Implements `steading/split`, which divides a test suite among matrix jobs using the durations
//! that earlier runs recorded.
//!
//! Jobs start at different times, and the recorded durations can change in between. The first job's
//! split is therefore pinned for the run, and all jobs and retries with the same list of tests
//! reuse it. The `shard_check` module fails the step if the jobs together would leave tests out.

mod shard_check;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::Context as _;
use steading_cas::tree::{self, Entry, Patterns};
use steading_cas::{Dir, Kind};
use steading_model::{Digest, FailureClass};
use steading_proto::v1;
use steading_workflow::job::TestCase;

use super::{Done, With, input};
use crate::actions::fetch::RunPins;
use crate::actions::runtime_api::single_file_tree;
use crate::runner::Host;
use crate::runner::outcome::StepEnd;
use crate::runner::output::StepOutput;
use crate::runner::state::JobState;
use crate::runner::step_context::StepContext;
use shard_check::{Shard, find_gap, strategy};

/// Maximum number of tests to split. `ENTRIES_MAX` limits the directory entries visited while
/// searching for test files.
const ITEMS_MAX: usize = 100_000;
const ENTRIES_MAX: usize = 1_000_000;
/// Maximum number of shards, which equals the maximum size of a matrix.
const SHARDS_MAX: usize = 256;

pub(super) async fn run(work: StepContext<'_, '_, '_>, with: &With) -> Done {
    let StepContext { state, host, output, resolved, .. } = work;
    let failure = |why: &str| StepEnd::failure(format!("steading/split: {why}"));
    if state.spec.kind().is_bridged() {
        return Err(failure(
            "not supported in jobs from a runner bridge, because all matrix jobs must belong to \
             the same Steading run",
        ));
    }
    let matrices = shard_check::matrices(state.spec);
    let own_matrix = matrices.last().filter(|_| strategy(state.spec, "job-total", 1) > 1);
    if let Some([one, other, ..]) = own_matrix.map(|it| &it.axes[..])
        && (input(with, "index").is_none() || input(with, "total").is_none())
    {
        return Err(failure(&format!(
            "the matrix has more than one axis (`{}`, `{}`), so `index` and `total` are required; \
             set `index` to the variable that numbers the shards from 0, and `total` to the number \
             of shards",
            one.name, other.name
        )));
    }
    let number = |name: &str, default: usize| match input(with, name) {
        Some(text) => text.parse().ok(),
        None => Some(strategy(state.spec, &format!("job-{name}"), default)),
    };
    let (index, total) = number("index", 0)
        .zip(number("total", 1))
        .filter(|(index, total)| index < total && *total <= SHARDS_MAX)
        .ok_or_else(|| {
            failure(&format!(
                "`total` must be between 1 and {SHARDS_MAX}, and `index` between 0 and `total` - 1"
            ))
        })?;
    let lines = |name| {
        input(with, name).unwrap_or_default().lines().map(str::trim).filter(|it| !it.is_empty())
    };
    let mut items: BTreeSet<String> = lines("names").map(str::to_owned).collect();
    if lines("files").next().is_some() {
        let patterns = Patterns::parse(&Vec::from_iter(lines("files")))
            .map_err(|error| failure(&error.to_string()))?;
        let workspace = state.workspace.clone();
        let found = state.blocking(move || files(&workspace.open()?, &patterns)).await;
        items.extend(
            found
                .map_err(anyhow::Error::from)
                .and_then(|it| it)
                .map_err(|error| failure(&error.to_string()))?,
        );
    }
    if !(1..=ITEMS_MAX).contains(&items.len()) {
        return Err(failure(&format!(
            "`files` and `names` select {} tests; expected 1 to {ITEMS_MAX}",
            items.len()
        )));
    }
    let items = Vec::from_iter(items);
    let unavailable = |why: &str| StepEnd { class: Some(FailureClass::Cache), ..failure(why) };
    let pins = RunPins { agents: host.agents.clone(), lease: host.lease };
    let step = format!(
        "{:?}",
        (
            state.spec.callers.as_ref().map(|it| &it.jobs),
            &state.spec.key,
            state.scope.composite.as_ref().map(|it| (&it.step, it.depth)),
            &resolved.step.id,
        )
    );
    let shard =
        Shard { step: &step, index, total, list: blake3::hash(items.join("\n").as_bytes()) };
    let gap = Box::pin(find_gap(&pins, &matrices, &shard)).await;
    if let Some(gap) = gap.map_err(|status| unavailable(status.message()))? {
        return Err(failure(&format!(
            "some tests would not run with `index: {index}` and `total: {total}`: {gap}; give every \
             shard one matrix job and the same list of tests, then start a new run"
        )));
    }
    let assignments = Box::pin(pinned_split(state, host, &pins, (&items, &shard), output)).await;
    let assignments = assignments.map_err(|error| unavailable(&format!("{error:#}")))?;
    let own: Vec<&str> =
        items.iter().zip(assignments).filter(|it| it.1 == index).map(|it| it.0.as_str()).collect();
    output.line(&format!(
        "Shard {} of {total} runs {} of {} tests",
        index + 1,
        own.len(),
        items.len()
    ));
    let mut end = StepEnd::success();
    end.outputs.extend([("tests".to_owned(), own.join(" ")), ("lines".to_owned(), own.join("\n"))]);
    Ok(end)
}

/// Returns the paths of the files below `root` that match `patterns`. Performs blocking I/O.
pub(super) fn files(root: &Dir, patterns: &Patterns) -> anyhow::Result<Vec<String>> {
    let (mut folders, mut found, mut seen) = (vec![String::new()], Vec::new(), 0);
    while let Some(folder) = folders.pop() {
        let entries = root.beneath(format!("./{folder}").as_ref())?.entries()?;
        seen += entries.len();
        anyhow::ensure!(
            seen <= ENTRIES_MAX,
            "the file search visited more than {ENTRIES_MAX} directory entries"
        );
        for (name, kind) in entries {
            let path = format!("{folder}{}", name.to_string_lossy());
            match kind {
                Kind::Directory
                    if name != ".git"
                        && name != "node_modules"
                        && patterns.may_match_inside(&path) =>
                {
                    folders.push(path + "/")
                }
                Kind::File | Kind::Symlink if patterns.matches(&path) => found.push(path),
                _ => (),
            }
        }
    }
    Ok(found)
}

/// Returns the shard of each item, from the split that is pinned for the run. Computes and pins the
/// split if there is none yet.
async fn pinned_split(
    state: &JobState<'_>,
    host: &Host<'_>,
    pins: &RunPins,
    (items, shard): (&[String], &Shard<'_>),
    output: &mut StepOutput,
) -> anyhow::Result<Vec<usize>> {
    let blobs = host.blobs.pinning().outlasting_outages();
    let store = blobs.local().cloned().context("this agent has no local blob store")?;
    let (total, list) = (shard.total, shard.list.to_string());
    let name = format!("steading/split {total} {list}");
    let root = match pins.tree(&name, None).await? {
        Some(root) => root,
        None => {
            let (assignments, timed) = assign_shards(items, &recorded_timings(host).await, total);
            output.line(&format!(
                "Found timings from earlier runs for {timed} of {} tests",
                items.len()
            ));
            // Name the file after the list's hash, which ties the stored split to that list.
            let (store, list) = (store.clone(), list.clone());
            let file = blobs.put(serde_json::to_vec(&assignments)?.into()).await?;
            let root = state.blocking(move || single_file_tree(&store, &list, file)).await??.root;
            blobs.upload_tree(&root).await?;
            pins.tree(&name, Some(root))
                .await?
                .context("the coordinators do not support test splitting; upgrade them")?
        }
    };
    let _here = blobs
        .fetch_tree(&root)
        .await
        .context("cannot fetch this run's test split (start a new run)")?;
    let folder = state.blocking(move || tree::load(&store, &root)).await??;
    let Some(Entry::File(file)) = folder.get(&list) else {
        anyhow::bail!("the stored test split is invalid")
    };
    let assignments: Vec<usize> =
        serde_json::from_slice(&blobs.get(&file.digest).await?.unwrap_or_default())?;
    anyhow::ensure!(
        assignments.len() == items.len() && assignments.iter().all(|leg| *leg < total),
        "the stored test split does not match the list of tests"
    );
    Ok(assignments)
}

/// Fetches the test durations of earlier runs. Errors are ignored, because missing data only makes
/// the split less even.
async fn recorded_timings(host: &Host<'_>) -> Vec<TestCase> {
    let request = v1::ListRunArtifactsRequest { lease: Some(host.lease) };
    let found = host
        .agents
        .call(&request, async |mut client, request| client.find_tests(request).await)
        .await;
    let mut cases = Vec::new();
    for digest in
        found.unwrap_or_default().digests.iter().filter_map(|it| it.parse::<Digest>().ok())
    {
        let bytes = host.blobs.get(&digest).await.ok().flatten().unwrap_or_default();
        cases.extend(serde_json::from_slice::<Vec<TestCase>>(&bytes).unwrap_or_default());
    }
    cases
}

/// Assigns each item to a shard, and also returns the number of items with a known duration.
///
/// The longest item goes first, each to the least loaded shard (Graham, 1969), which is within 4/3
/// of the optimum. An item without a recorded duration is assumed to take the average time.
fn assign_shards(items: &[String], cases: &[TestCase], total: usize) -> (Vec<usize>, usize) {
    let times = times(cases);
    let time = |item: &String| {
        let parts = parts(item);
        (0..parts.len()).find_map(|from| times.get(&parts[from..].join(".")).copied())
    };
    let known: Vec<Option<u64>> = items.iter().map(time).collect();
    let usual = known.iter().flatten().fold(0_u64, |sum, us| sum.saturating_add(*us))
        / known.iter().flatten().count().max(1) as u64;
    let mut order: Vec<(usize, u64)> =
        known.iter().map(|us| us.unwrap_or(usual).max(1)).enumerate().collect();
    order.sort_by_key(|(_, us)| std::cmp::Reverse(*us));
    let (mut loads, mut assignments) = (vec![0_u64; total], vec![0; items.len()]);
    for (item, us) in order {
        assignments[item] = (0..total).min_by_key(|leg| loads[*leg]).unwrap_or(0);
        loads[assignments[item]] = loads[assignments[item]].saturating_add(us);
    }
    (assignments, known.iter().flatten().count())
}

/// Sums test durations in microseconds under every name that can select a test: its file, its name,
/// and each prefix of its class and name.
fn times(cases: &[TestCase]) -> HashMap<String, u64> {
    let mut runs: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    cases
        .iter()
        .for_each(|it| runs.entry((&*it.suite, &*it.name, &*it.file)).or_default().push(it.us));
    let medians = BTreeMap::from_iter(runs.into_iter().map(|(case, mut all)| {
        all.sort_unstable();
        (case, all[(all.len() - 1) / 2])
    }));
    // Subtract the durations of Go subtests from their parent test, whose duration includes them
    // unless they run in parallel.
    let mut own = medians.clone();
    for ((suite, name, file), us) in &medians {
        let above = name.rmatch_indices('/').map(|(at, _)| (*suite, &name[..at], *file));
        let parent =
            above.into_iter().find(|it| medians.contains_key(it)).and_then(|it| own.get_mut(&it));
        parent.into_iter().for_each(|it| *it = it.saturating_sub(*us));
    }
    let mut times = HashMap::new();
    for ((suite, name, file), us) in own {
        let whole = [parts(suite), parts(name)].concat();
        let beginnings = (1..=whole.len()).map(|len| whole[..len].join("."));
        let above = name.match_indices('/').map(|(at, _)| &name[..at]);
        let above = above.filter(|it| medians.contains_key(&(suite, *it, file)));
        let named = above.chain([file, name]).map(|it| parts(it).join("."));
        for key in BTreeSet::from_iter(beginnings.chain(named)) {
            let sum: &mut u64 = times.entry(key).or_default();
            *sum = sum.saturating_add(us);
        }
    }
    times
}

/// Splits a test name into components and drops file extensions, so that `tests/a.py::B` equals
/// `tests.a.B`.
fn parts(name: &str) -> Vec<&str> {
    const ENDINGS: [&str; 14] = [
        "py", "java", "kt", "scala", "groovy", "js", "jsx", "ts", "tsx", "rb", "php", "cs", "exs",
        "rs",
    ];
    name.split(['/', '.', ':', '$', '\\'])
        .filter(|part| !part.is_empty() && !ENDINGS.contains(part))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subtest_of_go_counts_once_whether_it_ran_in_parallel_or_not() {
        let case = |(name, us): (&str, u64)| TestCase {
            suite: "shop".into(),
            name: name.into(),
            us,
            ..TestCase::default()
        };
        let all =
            [("TestA", 10), ("TestA/x", 4), ("TestA/GET /y", 5), ("TestB", 0), ("TestB/x", 7)];
        let times = times(&all.map(case));
        assert_eq!(["TestA", "TestB", "TestA.x", "shop"].map(|it| times[it]), [10, 7, 4, 17]);
    }

    #[test]
    fn a_test_is_found_by_its_file_class_package_or_name() {
        for (item, suite, name, file) in [
            ("tests/test_a.py", "tests.test_a.TestCart", "test_sum", ""),
            ("tests/test_a.py::TestCart::test_sum[1]", "tests.test_a.TestCart", "test_sum[1]", ""),
            ("app/src/test/java/org/shop/CartTest.java", "org.shop.CartTest$Inner", "sums", ""),
            ("example.com/shop/cart", "example.com/shop/cart", "TestSum", ""),
            ("spec/cart_spec.rb", "Cart", "sums", "./spec/cart_spec.rb"),
            ("cart::sums", "shop", "cart::sums", ""),
        ] {
            let case = |suite: &str, name: &str, file: &str, us| TestCase {
                suite: suite.into(),
                name: name.into(),
                file: file.into(),
                us,
                ..TestCase::default()
            };
            let cases = [
                case(suite, name, file, 9),
                case("x", "1", "", 3),
                case("y", "2", "", 3),
                case("z", "3", "", 3),
            ];
            assert_eq!(
                assign_shards(&["x", "y", item, "z"].map(str::to_owned), &cases, 2),
                (vec![1, 1, 0, 1], 4),
                "{item}"
            );
        }
    }
}
