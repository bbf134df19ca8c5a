//! The order in which a cached step wrote its outputs, and which outputs have the same modification
//! time as an input. The result stores both, because the tools of later steps compare file times.
//!
//! A cache hit gives the outputs new times, because the step's inputs come from a different
//! checkout than when the result was stored. Ninja records absolute times in `.ninja_log` and
//! `.ninja_deps`, so it rebuilds everything after a hit.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Unbounded};

use serde::{Deserialize, Serialize};
use steading_cas::tree::{Change, Directory, Entry, Times};
use steading_model::Digest;

use super::history::{SECOND_NS, without_second};

/// What a step wrote, by time. All else of a layer is an input that it left alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Order {
    /// Paths that were written at the same time, the oldest first.
    written: Vec<Vec<String>>,
    /// What the step dated itself, nanoseconds since the epoch: unpacked with its date, say.
    dated: BTreeMap<String, i64>,
    /// What is as old as an input, or so many nanoseconds younger: a copy that keeps the date.
    #[serde(default)]
    like: BTreeMap<String, (String, i64)>,
    /// What is so many nanoseconds younger than the end of the command.
    #[serde(default)]
    ahead: BTreeMap<String, i64>,
    /// When the command ended, nanoseconds since the epoch: no two results have one order.
    #[serde(default)]
    ended_ns: i64,
    /// How long it ran.
    #[serde(default)]
    took_ns: i64,
    /// The very times, where the step was executed in this job: its tools may have noted them.
    #[serde(skip)]
    exact: Times,
}

/// What a step was given, and when it was at work, nanoseconds since the epoch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Given<'a> {
    pub folder: &'a Directory,
    pub times: &'a Times,
    /// The job's first step.
    pub job_ns: i64,
    /// This step, whose command began a little later.
    pub since_ns: i64,
    pub began_ns: i64,
    pub ended_ns: i64,
}

impl Order {
    /// Of all that has other times than the inputs. `made`: what has these times.
    pub(super) fn new(times: &Times, made: &Directory, given: &Given<'_>) -> Self {
        let mut by_time: BTreeMap<i64, Vec<String>> = BTreeMap::new();
        let took_ns = given.ended_ns - given.began_ns;
        let mut order = Self { ended_ns: given.ended_ns, took_ns, ..Self::default() };
        // Built for the first one that needs it: mostly there is none.
        let inputs = LazyCell::new(|| Inputs::of(given));
        for (path, &time_ns) in times {
            // The workspace itself was made before, and is no output.
            let is_workspace = path.is_empty() && time_ns < given.began_ns;
            if is_workspace || given.times.get(path) == Some(&time_ns) {
                continue;
            }
            order.exact.insert(path.clone(), time_ns);
            if (given.since_ns..=given.ended_ns).contains(&time_ns) {
                by_time.entry(time_ns).or_default().push(path.clone());
                continue;
            }
            let older = inputs.by_time.range(..=time_ns).next_back();
            // What is older than the job has the date that somebody gave it.
            let of_the_job = (given.job_ns..given.since_ns).contains(&time_ns);
            let of_the_job = of_the_job && time_ns % SECOND_NS != 0;
            let like = older.filter(|(older_ns, _)| {
                **older_ns == time_ns || (of_the_job && **older_ns >= given.job_ns)
            });
            if let Some((older_ns, first)) = like {
                let source = inputs.with_content(*older_ns, made.get(path)).unwrap_or(first);
                order.like.insert(path.clone(), (source.to_owned(), time_ns - older_ns));
            } else if inputs.is_cut_to_seconds(time_ns, made.get(path), given.since_ns) {
                by_time.entry(time_ns).or_default().push(path.clone());
            } else if time_ns > given.ended_ns && time_ns % SECOND_NS != 0 {
                order.ahead.insert(path.clone(), time_ns - given.ended_ns);
            } else {
                let time_ns = without_second(time_ns, given.job_ns, given.since_ns);
                order.dated.insert(path.clone(), time_ns);
            }
        }
        order.written = by_time.into_values().collect();
        order
    }

    /// The times that a layer gets in a workspace, for what the step changed or dated: what was
    /// written between `from_ns` and `until_ns`, in order. `inputs`: the times of its inputs there.
    pub(super) fn times(
        &self,
        change: &Change<'_>,
        inputs: &Times,
        from_ns: i64,
        until_ns: i64,
    ) -> Times {
        let mut times = Times::new();
        change.made.visit(&mut |path, entry| {
            if change.is_new(path, entry) {
                // Of a folder that holds what was written, or what got the date of its input.
                times.insert(path.to_owned(), inputs.get(path).copied().unwrap_or(from_ns));
            }
        });
        let is_there = |path: &str| path.is_empty() || change.made.get(path).is_some();
        let mut set = |path: &String, time_ns: i64| {
            if is_there(path) {
                times.insert(path.clone(), time_ns);
            }
        };
        if !self.exact.is_empty() {
            let exact = self.exact.iter();
            exact.for_each(|(path, time_ns)| {
                let is_written = !self.is_dated(path);
                set(path, if is_written { (*time_ns).max(from_ns) } else { *time_ns });
            });
            return times;
        }
        let count = self.written.len() as i64 + 1;
        let step_ns = ((until_ns - from_ns) / count).max(1);
        for (paths, rank) in self.written.iter().zip(1_i64..) {
            paths.iter().for_each(|path| set(path, from_ns.saturating_add(rank * step_ns)));
        }
        self.dated.iter().for_each(|(path, time_ns)| set(path, *time_ns));
        self.ahead.iter().for_each(|(path, more_ns)| set(path, until_ns.saturating_add(*more_ns)));
        let known = LazyCell::new(|| BTreeSet::from_iter(inputs.values().copied()));
        for (path, (source, more_ns)) in &self.like {
            let source_ns = inputs.get(source).copied().unwrap_or(from_ns);
            // Younger than one input and older than the next, as it was.
            let next = known.range((Excluded(source_ns), Unbounded)).next();
            let next_ns = next.copied().unwrap_or(from_ns);
            let most_ns = if *more_ns == 0 { 0 } else { (next_ns - source_ns) / 2 };
            set(path, source_ns.saturating_add((*more_ns).min(most_ns.max(0))));
        }
        times
    }

    /// What the command wrote, if it took so long and was not executed in this job.
    pub(super) fn written_after(&self, time_ns: i64) -> impl Iterator<Item = &String> {
        let is_spared = self.exact.is_empty() && self.took_ns >= time_ns;
        self.written.iter().take_while(move |_| is_spared).flatten()
    }

    fn is_dated(&self, path: &str) -> bool {
        self.dated.contains_key(path)
            || self.like.contains_key(path)
            || self.ahead.contains_key(path)
    }
}

/// Finds the input that an output is a copy of, the first by name where several would do. After a checkout all
/// have one date, so none is looked for by that alone.
#[derive(Default)]
struct Inputs<'a> {
    by_time: BTreeMap<i64, &'a str>,
    /// Whatever their modes are.
    files: HashMap<(i64, Digest), &'a str>,
    equal: HashMap<Option<&'a Entry>, BTreeMap<i64, &'a str>>,
}

impl<'a> Inputs<'a> {
    fn of(given: &Given<'a>) -> Self {
        let mut inputs = Self::default();
        for (path, &time_ns) in given.times {
            let entry = given.folder.get(path);
            inputs.by_time.entry(time_ns).or_insert(path);
            inputs.equal.entry(entry).or_default().entry(time_ns).or_insert(path);
            if let Some(Entry::File(file)) = entry {
                inputs.files.entry((time_ns, file.digest)).or_insert(path);
            }
        }
        inputs
    }

    fn with_content(&self, time_ns: i64, made: Option<&'a Entry>) -> Option<&'a str> {
        match made {
            Some(Entry::File(file)) => self.files.get(&(time_ns, file.digest)).copied(),
            _ => self.equal.get(&made)?.get(&time_ns).copied(),
        }
    }

    /// Whether the step wrote this, and `tar`, `zip` or `touch` cut its date down to a time that was over
    /// when the step began, at `since_ns`: a second, of `zip` an even one. What has the content of an input
    /// of that time is a copy of it.
    fn is_cut_to_seconds(&self, time_ns: i64, made: Option<&'a Entry>, since_ns: i64) -> bool {
        let length_ns = if time_ns % (2 * SECOND_NS) == 0 { 2 * SECOND_NS } else { SECOND_NS };
        let began = (since_ns - length_ns + 1..since_ns).contains(&time_ns);
        let original = || self.equal.get(&made)?.range(time_ns..time_ns + length_ns).next();
        time_ns % SECOND_NS == 0 && began && original().is_none()
    }
}

#[cfg(test)]
mod tests {
    use steading_cas::tree::{FileEntry, Patterns};

    use super::*;

    /// A checkout at 1,100; the command ran from 1,200 to 1,300. Here it is a hit between 9,000
    /// and 9,040, after a checkout at 8,000.
    #[test]
    fn outputs_are_dated_as_tools_would_compare_them() {
        let given = folder(&[("a.c", 1), ("b.c", 2), ("same", 3), ("old.h", 4)]);
        let times_given = times(&[("a.c", 1_100), ("b.c", 1_100), ("same", 1_100), ("old.h", 5)]);
        let all = [
            ("", 90, 1_290),
            ("a.o", 5, 1_210),
            ("app", 6, 1_220),
            ("b.copy", 2, 1_100),
            ("b.o", 7, 1_210),
            ("between", 8, 1_150),
            ("edited", 9, SECOND_NS),
            ("later", 10, 1_301),
            ("old.copy", 4, 5),
            ("older", 11, 7),
            ("same", 3, 1_100),
        ];
        let files: Vec<(&str, u8)> =
            all[1..].iter().map(|(path, content, _)| (*path, *content)).collect();
        let written: Vec<(&str, i64)> = all.iter().map(|(path, _, time)| (*path, *time)).collect();
        let made = folder(&files);
        let at_work = Given {
            folder: &given,
            times: &times_given,
            job_ns: 1_000,
            since_ns: 1_200,
            began_ns: 1_200,
            ended_ns: 1_300,
        };
        let order = Order::new(&times(&written), &made, &at_work);
        let replaced = Patterns::all();
        let change =
            Change { given: &given, chosen: &Patterns::all(), made: &made, replaced: &replaced };

        let here = order.times(&change, &times_given, 1_199, 1_305);
        let changed: Vec<(&str, i64)> =
            written.iter().filter(|(path, _)| *path != "same").copied().collect();
        assert_eq!(here, times(&changed), "the very times where it was executed");

        let kept = serde_json::to_vec(&order).unwrap();
        let kept: Order = serde_json::from_slice(&kept).unwrap();
        let inputs = times(&[("a.c", 8_000), ("b.c", 8_000), ("same", 8_000), ("old.h", 6)]);
        let want = [
            ("", 9_030),
            ("a.o", 9_010),
            ("app", 9_020),
            ("b.copy", 8_000),
            ("b.o", 9_010),
            ("between", 8_050),
            ("edited", SECOND_NS),
            ("later", 9_041),
            ("old.copy", 6),
            ("older", 7),
        ];
        assert_eq!(kept.times(&change, &inputs, 9_000, 9_040), times(&want));
    }

    /// Others took a second of the job's for that of a file that somebody dated long ago.
    #[test]
    fn what_was_unpacked_is_as_new_as_the_step_though_archives_know_no_parts_of_seconds() {
        let second = |parts: i64| 7 * SECOND_NS + parts;
        let given = folder(&[("app", 1), ("v.h", 2)]);
        let times_given = times(&[("app", second(300)), ("v.h", second(300))]);
        let made = folder(&[("app", 1), ("v.h", 3), ("copy.h", 2)]);
        let at_work = Given {
            folder: &given,
            times: &times_given,
            job_ns: second(100),
            since_ns: second(600),
            began_ns: second(600),
            ended_ns: second(900),
        };
        let written = times(&[("app", second(300)), ("v.h", second(0)), ("copy.h", second(0))]);
        let order = Order::new(&written, &made, &at_work);
        assert_eq!(order.written, [["v.h".to_owned()]]);
        let zipped = times(&[("app", second(300)), ("v.h", 6 * SECOND_NS)]);
        assert_eq!(Order::new(&zipped, &made, &at_work).written, [["v.h".to_owned()]]);
        let later = Given {
            since_ns: second(600) + SECOND_NS,
            ended_ns: second(900) + SECOND_NS,
            ..at_work
        };
        let long_ago = Order::new(&zipped, &made, &later);
        assert_eq!(long_ago.written.len(), 0, "two seconds and more before the step");
        assert!(order.dated.contains_key("copy.h"), "{order:?}");
    }

    /// `cp -a src dist`. To compare each copy with each input would take very long.
    #[test]
    fn each_copy_of_a_large_checkout_finds_its_original() {
        let below = |top: &str| {
            let (mut folder, mut times) = (Directory::default(), Times::new());
            for size in 0..50_000 {
                let file = FileEntry::with_mode(Digest { hash: [0; 32], size }, 0o644);
                folder.insert(&format!("{top}/{size}"), Entry::File(file)).unwrap();
                times.insert(format!("{top}/{size}"), 1_100);
            }
            (folder, times)
        };
        let ((folder, times), (made, written)) = (&below("src"), below("dist"));
        let at_work = Given {
            folder,
            times,
            job_ns: 1_000,
            since_ns: 1_200,
            began_ns: 1_200,
            ended_ns: 1_300,
        };
        let began = std::time::Instant::now();
        let like = Order::new(&written, &made, &at_work).like;
        assert!(began.elapsed().as_secs() < 60, "{:?}", began.elapsed());
        assert_eq!(like.len(), times.len());
        assert!(like.iter().all(|(copy, (source, _))| copy.replace("dist", "src") == *source));
    }

    #[test]
    fn an_edit_that_keeps_the_date_is_written_with_it() {
        let (given, made) = (folder(&[("in", 1)]), folder(&[("in", 2)]));
        let replaced = Patterns::all();
        let change =
            Change { given: &given, chosen: &Patterns::all(), made: &made, replaced: &replaced };
        let given = times(&[("in", 500)]);
        assert_eq!(Order::default().times(&change, &given, 1_000, 1_030), given);
    }

    fn folder(files: &[(&str, u8)]) -> Directory {
        let mut folder = Directory::default();
        for (path, content) in files {
            let digest = Digest { hash: [*content; 32], size: 1 };
            folder.insert(path, Entry::File(FileEntry::with_mode(digest, 0o644))).unwrap();
        }
        folder
    }

    fn times(times: &[(&str, i64)]) -> Times {
        times.iter().map(|(path, time)| ((*path).to_owned(), *time)).collect()
    }
}
