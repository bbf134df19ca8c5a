//! Checks the order in which an earlier step wrote the files whose times a step compares.
//!
//! Keys contain only the order of the *steps* that wrote files (see [`super::history`]). The order
//! within one step cannot be part of a key, because it varies between identical runs: a parallel
//! program finishes its files in any order, and the file system's clock gives some files equal
//! times. The order is therefore stored with the result. The result is reused if the earlier step
//! had the same inputs again, or if that step wrote the files in an equivalent order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::history::{Step, Writer};
use super::inspector::Inspector;

/// The longest tick of Linux's file system clock, in nanoseconds. Two files that are written within
/// one tick get equal times in some runs and different times in others.
const TICK_NS_MAX: i64 = 10_000_000;

/// The variables that tell apart two runs with the same source tree.
const REVISION_VARIABLES: [&str; 3] = ["GITHUB_SHA", "GITHUB_REF", "GITHUB_BASE_REF"];

/// The modification times that one earlier step gave to several files.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct WriteOrder {
    /// A hash of everything that the earlier step may have depended on.
    pub(super) inputs: [u8; 32],
    /// Times that differ by up to this many nanoseconds could have been equal.
    tolerance_ns: i64,
    /// The times, in the order of the path set.
    times: Vec<i64>,
    /// One of the files, for explaining a miss.
    example: String,
}

/// A file whose modification time a step has requested.
pub(super) struct Examined<'a> {
    pub(super) path: &'a str,
    pub(super) modified_ns: i64,
    /// The index of the earlier step that wrote the file.
    pub(super) writer: usize,
}

impl WriteOrder {
    /// Returns the order of each earlier step that wrote at least two of `files`.
    pub(super) fn of<'a>(
        inspector: &Inspector,
        files: impl Iterator<Item = Examined<'a>>,
    ) -> Vec<Self> {
        let steps = inspector.request.history.steps();
        let can_vary = |file: &Examined<'_>| match steps[file.writer].kind {
            Writer::BuiltinAction => false,
            // Files that an action writes outside the workspace are an installed tool. They depend
            // on the action's inputs, which are already in the key.
            Writer::Action => inspector.places.in_workspace(file.path).is_some(),
            Writer::Script => true,
        };
        let mut by_writer: BTreeMap<usize, Vec<_>> = BTreeMap::new();
        for file in files.filter(can_vary) {
            by_writer.entry(file.writer).or_default().push(file);
        }
        by_writer.retain(|_, files| files.len() > 1);
        let order = |(writer, files): (usize, Vec<Examined<'_>>)| {
            let observation = steps[writer].observation;
            Self {
                inputs: observation
                    .map_or_else(|| possible_inputs(inspector, &steps[..=writer]), |it| it.inputs)
                    .into(),
                // A hit keeps the order of its outputs, but not the intervals between them.
                tolerance_ns: if observation.is_some_and(|it| it.is_hit) { 0 } else { TICK_NS_MAX },
                times: files.iter().map(|file| file.modified_ns).collect(),
                example: inspector.places.display(files[0].path),
            }
        };
        by_writer.into_iter().map(order).collect()
    }

    /// Returns the reason for a miss if the orders stored with a result differ from the current ones.
    pub(super) fn conflict(stored: &[Self], current: &[Self]) -> Option<String> {
        let differs = |index: usize| match stored.get(index).zip(current.get(index)) {
            Some((stored, current)) => !stored.is_equivalent(current),
            None => true,
        };
        let index = (0..stored.len().max(current.len())).find(|index| differs(*index))?;
        let example = &current.get(index).or(stored.get(index))?.example;
        Some(format!("the earlier step that wrote {example} wrote its files in another order"))
    }

    fn is_equivalent(&self, other: &Self) -> bool {
        if self.times.len() != other.times.len() {
            return false;
        }
        let mut pairs = Vec::from_iter(self.times.iter().zip(&other.times));
        pairs.sort_unstable();
        let is_close = |files: &[(&i64, &i64)]| {
            let (first, last) = (files[0], files[files.len() - 1]);
            last.0 - first.0 <= self.tolerance_ns && last.1 - first.1 <= other.tolerance_ns
        };
        // No two files have swapped places, and files with equal times in one run are close in the
        // other run.
        self.inputs == other.inputs
            || pairs.is_sorted_by_key(|pair| pair.1)
                && pairs.chunk_by(|a, b| a.0 == b.0).all(is_close)
                && pairs.chunk_by(|a, b| a.1 == b.1).all(is_close)
    }
}

/// Hashes everything that can have influenced the last of `steps`, which was not observed.
fn possible_inputs(inspector: &Inspector, steps: &[Step]) -> blake3::Hash {
    let request = &inspector.request;
    let revision = REVISION_VARIABLES.map(|name| request.variable(name));
    let mut hasher = blake3::Hasher::new();
    hasher.update(format!("{} {revision:?}", request.source).as_bytes());
    for step in steps {
        hasher.update(&step.fingerprint);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(inputs: u8, tolerance_ns: i64, times_ms: [i64; 3]) -> WriteOrder {
        let times = times_ms.map(|it| it * 1_000_000).into();
        WriteOrder { inputs: [inputs; 32], tolerance_ns, times, example: String::new() }
    }

    #[test]
    fn orders_are_equivalent_unless_files_swap_or_a_pause_appears() {
        for (a, b, is_equivalent) in [
            ([0, 4, 900], [70, 500, 504], true),
            ([0, 0, 4], [0, 4, 4], true),
            ([4, 0, 8], [0, 4, 8], false),
            ([0, 0, 4], [0, 20, 24], false),
        ] {
            let (a, b) = (order(1, TICK_NS_MAX, a), order(2, TICK_NS_MAX, b));
            assert_eq!([a.is_equivalent(&b), b.is_equivalent(&a)], [is_equivalent; 2], "{a:?}");
        }
    }

    #[test]
    fn any_order_is_equivalent_if_the_writer_had_the_same_inputs() {
        assert!(order(1, 0, [0, 4, 8]).is_equivalent(&order(1, 0, [8, 4, 0])));
    }

    #[test]
    fn restored_files_with_different_times_never_count_as_simultaneous() {
        assert!(!order(1, TICK_NS_MAX, [0, 0, 4]).is_equivalent(&order(2, 0, [0, 1, 2])));
    }
}
