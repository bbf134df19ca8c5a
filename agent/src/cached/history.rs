//! Which of a job's steps wrote what, told by times.
//!
//! Tools such as make, ninja and Python compare and record the times of files, so a cached step
//! sees its inputs with the times that they have. Its key cannot hold times, or nothing would
//! ever be found; it holds their order, as far as the pipeline decided it: which step wrote a
//! file last, and what that step ran. The order in which one step wrote its files is its own
//! affair: a parallel build that runs again writes them in another order, and means the same.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use nix::sys::stat::futimens;
use nix::sys::time::TimeSpec;
use nix::time::{ClockId, clock_gettime};
use steading_base::off_thread;
use steading_cas::tree::Times;
use steading_cas::{Blobs, Store};
use steading_workflow::expression::{Contexts, Object, Value};

use super::said::Heard;
use super::secrets::Given;
use crate::mask::Secrets;
use crate::util::clock::nanoseconds;

/// Nanoseconds of a second. Who writes a date down, an archive or a person, means whole ones.
pub(super) const SECOND_NS: i64 = 1_000_000_000;

/// Between two looks at a clock whose next tick is waited for.
const TICK_POLL: Duration = Duration::from_millis(1);

/// How often it is looked at: a clock that was set back is not waited for.
const TICK_POLLS_MAX: u32 = 50;

/// How long a cancelled job still looks for secrets in its results.
pub(super) const LAST_LOOK: Duration = Duration::from_secs(2);

/// The steps that a job has begun so far.
#[derive(Clone, Debug, Default)]
pub struct History {
    steps: Vec<Begun>,
    /// The clock was set back, so that times do not tell who wrote a file.
    confused: bool,
    pub(super) given: Given,
    pub(super) heard: Heard,
    /// How many of these there were before the only one that this is about.
    forked_at: usize,
}

#[derive(Clone, Debug)]
struct Begun {
    /// Nothing that it wrote is older, and all that was there is. Nanoseconds since the epoch.
    since_ns: i64,
    /// Of what it ran.
    mark: [u8; 32],
    /// Its files have as many times as the clock ticked meanwhile: one, or more.
    by_processes: bool,
}

impl History {
    /// The job masks nothing more: what its steps were given and is secret by now goes. `at_once`:
    /// somebody waits for the end of the job, so little may be read to find out.
    pub async fn forget_secrets(&self, blobs: &Blobs, secrets: &Secrets, at_once: bool) {
        let Some(store) = blobs.local().map(Store::provisional) else { return };
        // Of copies nothing is lost.
        let patience = if matches!(blobs, Blobs::Local(_)) { LAST_LOOK } else { Duration::ZERO };
        if self.given.is_empty() {
            return;
        }
        let (given, secrets) = (self.given.clone(), secrets.clone());
        let patience = at_once.then_some(patience);
        off_thread(move || given.take_back(&store, &secrets.search(), patience)).await;
    }

    /// For a step that runs beside others.
    pub(crate) fn fork(&self) -> Self {
        Self { forked_at: self.steps.len(), ..self.clone() }
    }

    /// That step has ended. Who wrote a file while others ran as well nobody can tell: what it ran
    /// counts for all of them.
    pub(crate) fn join(&mut self, other: Self) {
        let new = &other.steps[other.forked_at..];
        self.confused |= other.confused;
        if self.steps.len() == other.forked_at {
            // Nothing else ran.
            self.steps.extend(new.iter().cloned());
            return;
        }
        // It may have written something before the next one began.
        for step in self.steps.iter_mut().skip(other.forked_at.saturating_sub(1)) {
            let mut mark = blake3::Hasher::new();
            mark.update(&step.mark);
            new.iter().for_each(|new| {
                mark.update(&new.mark);
            });
            (step.mark, step.by_processes) = (*mark.finalize().as_bytes(), true);
        }
    }

    /// A step begins whose files this agent dates itself.
    pub async fn begin_dated(&mut self, mark: [u8; 32]) {
        self.begin(mark, false).await;
    }

    /// A step begins whose processes write files.
    pub async fn begin_processes(&mut self, mark: [u8; 32]) {
        self.begin(mark, true).await;
    }

    /// The kernel dates files by a clock that ticks a few hundred times a second: its next tick is
    /// waited for, so that the step's files are newer than all that was there, for tools as well as
    /// here.
    async fn begin(&mut self, mark: [u8; 32], by_processes: bool) {
        // Nothing was there before the first one, and a checkout dates its files by the clock of
        // files: that may be some milliseconds behind, and ahead of its own last tick where a file
        // was just dated more finely.
        let may_begin_at_once = self.steps.is_empty() && !by_processes;
        let now_ns = match self.steps.is_empty() {
            true => file_clock_ns(),
            false => clock_ns(ClockId::CLOCK_REALTIME),
        };
        let last_ns = self.steps.last().map_or(0, |step| step.since_ns);
        self.confused |= now_ns < last_ns;
        let mut since_ns = now_ns.max(last_ns + 1);
        if !may_begin_at_once {
            match tick_after(since_ns).await {
                Some(tick_ns) => since_ns = tick_ns,
                None => self.confused = true,
            }
        }
        self.steps.push(Begun { since_ns, mark, by_processes });
    }

    /// When the last step was over that ran without a cache: its tools may have noted the times of older files.
    pub(super) fn processes_until_ns(&self) -> Option<i64> {
        self.steps.windows(2).rfind(|two| two[0].by_processes).map(|two| two[1].since_ns)
    }

    /// Since when the step that runs may have written something.
    pub(super) fn since_ns(&self) -> i64 {
        self.steps.last().map_or(0, |step| step.since_ns)
    }

    /// Since when anything in the workspace may have been written by the job.
    pub(super) fn begun_ns(&self) -> i64 {
        self.steps.first().map_or(0, |step| step.since_ns)
    }

    /// What of these times joins a key. Empty where all is from one step and as old as
    /// another, as after a checkout. `changed`: when files were last changed in any way.
    pub(super) fn order_of(&self, times: &Times, changed: &Times) -> Vec<u8> {
        let begun_ns = self.begun_ns();
        let dated = |(path, time_ns): (&String, &i64)| {
            // When the step began that dated it.
            let by = changed.get(path).and_then(|at| self.step_of(*at).checked_sub(1));
            let until_ns = by.map_or(i64::MIN, |by| self.steps[by].since_ns);
            (path.clone(), without_second(*time_ns, begun_ns, until_ns))
        };
        let times = &times.iter().map(dated).collect::<Times>();
        // The times of each step, and how many older ones it has of each.
        let mut groups: BTreeMap<usize, BTreeMap<i64, u64>> = BTreeMap::new();
        for &time_ns in times.values() {
            groups.entry(self.step_of(time_ns)).or_default().insert(time_ns, 0);
        }
        let several = self.wrote_several(times);
        for times in groups.values_mut() {
            times.values_mut().zip(0..).for_each(|(older, count)| *older = count);
        }
        // How many times a step's files have must not be by chance what decides.
        let has_order = |step: usize, times: &BTreeMap<i64, u64>| {
            let by_processes = step > 0 && self.steps[step - 1].by_processes;
            several.contains(&step) && (times.len() > 1 || by_processes)
        };
        // Another step than its date tells may have dated a file, or put it in another's place: then
        // what that step ran tells how old it seems.
        let dated_by = |path: &String, step: usize| {
            let by = self.step_of(*changed.get(path)?);
            (step > 0 && by > 0 && by != step && !self.confused).then(|| self.steps[by - 1].mark)
        };
        let is_dated =
            |(path, time_ns): (&String, &i64)| dated_by(path, self.step_of(*time_ns)).is_some();
        if groups.len() < 2
            && !groups.iter().any(|(step, times)| has_order(*step, times))
            && !times.iter().any(is_dated)
        {
            return Vec::new();
        }
        let ranks: BTreeMap<usize, u32> = groups.keys().copied().zip(0..).collect();
        let mut order = Vec::new();
        for (step, times) in &groups {
            let has_mark = *step > 0 && has_order(*step, times);
            let mark = has_mark.then(|| self.steps[step - 1].mark);
            order.extend_from_slice(&mark.unwrap_or_default());
        }
        for (path, time_ns) in times {
            let step = self.step_of(*time_ns);
            // What is older than the job was dated by somebody who meant it: an archive.
            let exact = step == 0 || self.confused;
            let within = if exact { groups[&step][time_ns] } else { 0 };
            order.extend_from_slice(&(path.len() as u64).to_le_bytes());
            order.extend_from_slice(path.as_bytes());
            order.extend_from_slice(&ranks[&step].to_le_bytes());
            order.extend_from_slice(&within.to_le_bytes());
            order.extend_from_slice(&dated_by(path, step).unwrap_or_default());
        }
        order
    }

    /// The steps that wrote more than one file, which may be in another order next time. The folders
    /// above a file do not count.
    fn wrote_several(&self, times: &Times) -> BTreeSet<usize> {
        let mut last: BTreeMap<usize, &String> = BTreeMap::new();
        let mut several = BTreeSet::new();
        for (path, time_ns) in times {
            let step = self.step_of(*time_ns);
            let is_below = |above: &&String| above.is_empty() || Path::new(path).starts_with(above);
            if last.insert(step, path).is_some_and(|before| !is_below(&before)) {
                several.insert(step);
            }
        }
        several
    }

    /// One more than the index of the step that wrote it; 0 where that was before the job.
    fn step_of(&self, time_ns: i64) -> usize {
        self.steps.partition_point(|step| step.since_ns <= time_ns)
    }
}

/// The contexts as every run of the same thing has them: without these members of `github`, and
/// these variables.
pub(crate) fn in_any_run(
    contexts: &Contexts,
    github: &[&str],
    variables: &BTreeSet<String>,
) -> Contexts {
    let mut same = contexts.clone();
    let differs = |context: &str, name: &str| match context {
        "github" => github.contains(&name),
        _ => variables.contains(name),
    };
    for (context, mut object) in [("github", Object::new()), ("env", Object::case_sensitive())] {
        if let Some(Value::Object(given)) = contexts.get(context) {
            for (name, value) in given.entries().filter(|(name, _)| !differs(context, name)) {
                object.insert(name, value.clone());
            }
            same.set(context, Value::object(object));
        }
    }
    same
}

/// Normalizes a file time that falls within this job and was truncated to whole seconds. Returns
/// any other time unchanged.
///
/// `file(COPY)` and `install()` of CMake 4.1.2 truncate times. A truncated time falls before or
/// after the job's start (`begun_ns`) by chance, so it is replaced by the last whole second before
/// the job's start. `until_ns` is the start of the step that wrote the file. A time at or after
/// `until_ns` belongs to that step and stays unchanged.
pub(super) fn without_second(time_ns: i64, begun_ns: i64, until_ns: i64) -> i64 {
    let last_ns = (begun_ns - 1).div_euclid(SECOND_NS) * SECOND_NS;
    let of_the_job = time_ns % SECOND_NS == 0 && (last_ns..until_ns).contains(&time_ns);
    if of_the_job { last_ns } else { time_ns }
}

/// The next tick of the clock by which the kernel dates files: what is written from now on is newer
/// than all that was there at `time_ns`. None where the clock is set back.
pub(super) async fn tick_after(time_ns: i64) -> Option<i64> {
    for _ in 0..TICK_POLLS_MAX {
        // From Linux 6.13 on a file that was dated and looked at within this tick is dated finely the next time.
        if let Some(tick_ns) = (0..2).map(|_| file_clock_ns()).find(|it| *it > time_ns) {
            return Some(tick_ns);
        }
        tokio::time::sleep(TICK_POLL).await;
    }
    None
}

/// What a file that is written now is dated by. Asked of a file: a program may see the clock tick a
/// moment before the kernel dates files by that.
fn file_clock_ns() -> i64 {
    static FILE: OnceLock<Option<File>> = OnceLock::new();
    let dated = FILE.get_or_init(|| tempfile::tempfile().ok()).as_ref().and_then(|file| {
        futimens(file, &TimeSpec::UTIME_NOW, &TimeSpec::UTIME_NOW).ok()?;
        let about = file.metadata().ok()?;
        Some(nanoseconds(about.mtime(), about.mtime_nsec()))
    });
    dated.unwrap_or_else(|| clock_ns(ClockId::CLOCK_REALTIME_COARSE))
}

/// Nanoseconds since the epoch.
pub(super) fn clock_ns(clock: ClockId) -> i64 {
    let now = clock_gettime(clock).expect("Linux has had these clocks since 2.6.32");
    nanoseconds(now.tv_sec(), now.tv_nsec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_the_first_step_writes_at_once_is_the_jobs() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..1_000 {
            let mut history = History::default();
            history.begin_dated([0; 32]).await;
            let written = steading_cas::Dir::open(dir.path()).unwrap().touch().unwrap();
            assert_eq!(history.step_of(written), 1);
        }
    }

    #[test]
    fn a_checkout_alone_has_no_order() {
        let history = history(&[(10, 1)]);
        assert_eq!(order(&history, &[("a", 12), ("b", 12)]), order(&history, &[("c", 13)]));
    }

    #[test]
    fn it_counts_which_step_wrote_a_file_and_not_when() {
        let (one, two) = (history(&[(10, 1), (20, 2)]), history(&[(100, 1), (900, 2)]));
        let built = order(&one, &[("a.c", 10), ("app", 25)]);
        assert_eq!(built, order(&two, &[("a.c", 100), ("app", 950)]));
        assert_ne!(built, order(&one, &[("a.c", 25), ("app", 10)]), "edited after it was built");
    }

    #[test]
    fn a_copy_may_lose_the_part_of_a_second_of_its_date() {
        let order_at = |begun: i64, source: i64| {
            let copied = source / SECOND_NS * SECOND_NS;
            let history = history(&[(begun, 1), (source + 1_000, 2)]);
            order_changed(
                &history,
                &[("a", source), ("copy", copied)],
                &[("a", source), ("copy", source + 2_000)],
            )
        };
        let within_one = order_at(3 * SECOND_NS + 10, 3 * SECOND_NS + 20);
        assert_eq!(within_one, order_at(3 * SECOND_NS - 10, 3 * SECOND_NS + 20));
    }

    #[test]
    fn a_parallel_build_may_write_in_any_order() {
        let build = |mark| history(&[(10, 1), (20, mark)]);
        let written = order(&build(2), &[("a.o", 21), ("b.o", 22)]);
        assert_eq!(written, order(&build(2), &[("a.o", 22), ("b.o", 21)]));
        assert_ne!(written, order(&build(3), &[("a.o", 21), ("b.o", 22)]), "another script");
    }

    #[test]
    fn it_does_not_matter_whether_the_clock_ticked_while_a_step_wrote() {
        let mut history = history(&[(10, 1), (20, 2)]);
        history.steps[1].by_processes = true;
        let at_once = order(&history, &[("a", 21), ("b", 21)]);
        assert_eq!(at_once, order(&history, &[("a", 21), ("b", 25)]));
        assert!(!at_once.is_empty());
    }

    #[test]
    fn one_file_has_no_order_whatever_wrote_it() {
        let stamped = |mark| {
            let mut history = history(&[(10, 1), (20, mark)]);
            history.steps[1].by_processes = true;
            order(&history, &[("", 21), ("a", 12), ("gen", 21), ("gen/x", 22)])
        };
        assert_eq!(stamped(2), stamped(3));
    }

    #[test]
    fn who_dated_a_file_counts_if_that_was_later() {
        let dated = |mark: u8, changed: i64| {
            order_changed(
                &history(&[(10, 1), (20, 2), (30, mark)]),
                &[("app", 21)],
                &[("app", changed)],
            )
        };
        assert_eq!(dated(3, 22), dated(4, 22), "it was left alone");
        assert_ne!(dated(3, 35), dated(4, 35), "`touch -r` of another file");
        let ahead = |mark: u8| {
            order_changed(&history(&[(10, 1), (20, mark), (30, 3)]), &[("a", 999)], &[("a", 21)])
        };
        assert_ne!(ahead(2), ahead(4), "a date that is yet to come");
    }

    #[test]
    fn the_dates_of_an_archive_keep_their_order() {
        let history = history(&[(1_000, 1)]);
        let unpacked = order(&history, &[("configure", 5), ("configure.ac", 4)]);
        assert_eq!(unpacked, order(&history, &[("configure", 9), ("configure.ac", 1)]));
        assert_ne!(unpacked, order(&history, &[("configure", 4), ("configure.ac", 5)]));
    }

    /// An SDK that was unpacked: each of its files has a date of its own.
    #[test]
    fn a_hundred_thousand_dates_are_counted_in_no_time() {
        let times: Times = (0..100_000).map(|number| (number.to_string(), number)).collect();
        let began = std::time::Instant::now();
        assert!(history(&[(1_000_000, 1)]).order_of(&times, &Times::new()).len() > 1_000_000);
        assert!(began.elapsed() < Duration::from_secs(60), "{:?}", began.elapsed());
    }

    #[tokio::test]
    async fn what_a_step_writes_is_newer_than_all_that_was_there() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str| {
            std::fs::write(dir.path().join(name), name).unwrap();
            std::fs::metadata(dir.path().join(name)).unwrap().modified().unwrap()
        };
        let mut history = History::default();
        for number in 0..20 {
            let before = write("before");
            match number % 2 {
                0 => history.begin_processes([0; 32]).await,
                _ => history.begin_dated([0; 32]).await,
            }
            let (after, begun) = (write("after"), history.since_ns());
            assert!(after > before, "step {number}: {after:?}, {before:?}, begun {begun}");
        }
        assert!(!history.confused);
    }

    fn history(steps: &[(i64, u8)]) -> History {
        let begun = |&(since_ns, mark): &(i64, u8)| Begun {
            since_ns,
            mark: [mark; 32],
            by_processes: false,
        };
        let steps = steps.iter().map(begun);
        History { steps: steps.collect(), ..History::default() }
    }

    fn order(history: &History, times: &[(&str, i64)]) -> Vec<u8> {
        order_changed(history, times, &[])
    }

    fn order_changed(history: &History, times: &[(&str, i64)], changed: &[(&str, i64)]) -> Vec<u8> {
        let owned = |times: &[(&str, i64)]| -> Times {
            times.iter().map(|(path, time)| ((*path).to_owned(), *time)).collect()
        };
        history.order_of(&owned(times), &owned(changed))
    }
}
