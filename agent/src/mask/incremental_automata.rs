//! Multi-pattern search over a set of patterns that keeps growing.
//!
//! An Aho-Corasick automaton is immutable, and rebuilding it for every new pattern takes quadratic
//! time. New patterns therefore go into a new, small automaton, which also takes over the patterns
//! of earlier automata of similar size (Bentley and Saxe, "Decomposable searching problems I",
//! 1980).
//!
//! Searching with several automata is slower than searching with one. They are merged once the time
//! spent searching is about equal to the cost of a full rebuild.

use std::ops::Range;
use std::sync::Arc;

use super::automaton::{Automaton, ROOT};

/// Each automaton holds at least this many times the pattern bytes of the next one. Every automaton
/// except the last also holds at least `PART_BYTES_MIN` bytes.
const GROWTH_FACTOR: usize = 4;
const PART_BYTES_MIN: usize = if cfg!(test) { 1 } else { 8 << 10 };

/// Searching this many bytes takes about as long as adding one pattern byte to an automaton.
const SEARCHED_PER_BUILT: usize = 4;

/// A growing list of patterns, with the automata built from them so far.
#[derive(Default)]
pub(super) struct IncrementalAutomata {
    patterns: Vec<Vec<u8>>,
    built: Arc<Automata>,
    /// Bytes searched since the patterns were last in a single automaton.
    searched: usize,
}

/// An immutable matcher for the patterns that had been added when it was built.
#[derive(Debug, Default)]
pub(super) struct Automata {
    parts: Vec<Part>,
}

#[derive(Clone, Debug)]
struct Part {
    patterns: Range<usize>,
    bytes: usize,
    automaton: Arc<Automaton>,
}

impl IncrementalAutomata {
    /// Adds a non-empty pattern. The automaton is built lazily, because a step may mask many values
    /// in a row.
    pub(super) fn add(&mut self, text: Vec<u8>) {
        self.patterns.push(text);
    }

    /// Returns a matcher for all patterns. `length` is the number of bytes about to be searched,
    /// and counts towards the decision to merge the automata.
    pub(super) fn for_search_of(&mut self, length: usize) -> Arc<Automata> {
        let parts = &self.built.parts;
        self.searched = if parts.len() > 1 { self.searched.saturating_add(length) } else { 0 };
        let is_due = self.searched / SEARCHED_PER_BUILT > parts.iter().map(|it| it.bytes).sum();
        let mut patterns = parts.last().map_or(0, |it| it.patterns.end)..self.patterns.len();
        if is_due || !patterns.is_empty() {
            let mut parts = parts.clone();
            let mut bytes: usize = self.patterns[patterns.clone()].iter().map(Vec::len).sum();
            while let Some(last) =
                parts.pop_if(|it| is_due || it.bytes < (GROWTH_FACTOR * bytes).max(PART_BYTES_MIN))
            {
                (patterns.start, bytes) = (last.patterns.start, bytes + last.bytes);
            }
            let automaton = Arc::new(Automaton::new(&self.patterns[patterns.clone()]));
            parts.push(Part { patterns, bytes, automaton });
            self.built = Arc::new(Automata { parts });
        }
        Arc::clone(&self.built)
    }
}

impl Automata {
    /// Returns the initial state of each automaton.
    pub(super) fn start(&self) -> Vec<u32> {
        vec![ROOT; self.parts.len()]
    }

    /// Like [`Automaton::find`], across all automata.
    pub(super) fn find(&self, states: &mut [u32], bytes: &[u8]) -> Option<(usize, usize)> {
        match (&self.parts[..], states) {
            ([], _) => None,
            ([one], [state]) => one.automaton.find(state, bytes),
            (parts, states) => bytes.iter().zip(1..).find_map(|(byte, taken)| {
                let each = parts.iter().zip(&mut *states);
                let found = each.filter_map(|(it, state)| it.automaton.find(state, &[*byte]));
                found.map(|(_, longest)| (taken, longest)).max()
            }),
        }
    }

    /// Number of trailing input bytes that could be the start of a pattern.
    pub(super) fn depth(&self, states: &[u32]) -> usize {
        self.parts
            .iter()
            .zip(states)
            .map(|(it, state)| it.automaton.depth(*state))
            .max()
            .unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn rebuilds_are_amortized_and_long_searches_merge_the_automata() {
        let (mut growing, mut built) = (IncrementalAutomata::default(), 0);
        for number in 0..1_000 {
            growing.add(format!("{number:08}").into());
            let now = growing.for_search_of(0);
            assert!(now.parts.len() <= 6);
            built += now.parts.last().unwrap().patterns.len();
        }
        assert!(built < 20_000, "{built}");
        assert!(growing.for_search_of(100).parts.len() > 1);
        assert_eq!(growing.for_search_of(100_000).parts.len(), 1);
    }

    proptest! {
        #[test]
        fn matches_and_prefixes_are_found_across_all_automata(
            values in proptest::collection::vec("[abc]{2,7}", 1..40),
            text in "[abcd]{0,40}",
        ) {
            let mut growing = IncrementalAutomata::default();
            for value in &values {
                growing.add(value.clone().into());
                growing.for_search_of(0);
            }
            let all = growing.for_search_of(0);
            let mut states = all.start();
            for (at, byte) in text.bytes().enumerate() {
                let longest = |is: fn(&str, &str) -> bool| {
                    let mut ends = (0..=at).map(|from| &text[from..=at]);
                    ends.find(|end| values.iter().any(|it| is(it, end))).map_or(0, str::len)
                };
                let found = all.find(&mut states, &[byte]).map_or(0, |(_, longest)| longest);
                prop_assert_eq!(found, longest(|value, end| value == end));
                prop_assert_eq!(all.depth(&states), longest(|value, end| value.starts_with(end)));
            }
        }
    }
}
