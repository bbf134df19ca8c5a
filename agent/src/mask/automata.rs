//! Finds texts to which more are added all the time.
//!
//! An automaton cannot grow, and to make it anew for each value takes quadratic time. So new texts get a small
//! one, which takes in those before it that are not much larger (Bentley and Saxe, "Decomposable searching
//! problems I", 1980). Several are slower to search with than one: when that has cost about as much as to
//! make one of all, it is made.

use std::ops::Range;
use std::sync::Arc;

use super::automaton::{Automaton, ROOT};

/// Each part has so many times the bytes of the next one at least, and all but the last one these.
const GROWTH: usize = 4;
const PART_BYTES_MIN: usize = if cfg!(test) { 1 } else { 8 << 10 };

/// To search so many bytes takes about as long as to put one into an automaton.
const SEARCHED_PER_BUILT: usize = 4;

/// The texts, and what was made of them so far.
#[derive(Default)]
pub(super) struct Growing {
    texts: Vec<Vec<u8>>,
    built: Arc<Automata>,
    /// Bytes that were searched with several parts since there was one.
    searched: usize,
}

/// Finds the texts of one moment.
#[derive(Debug, Default)]
pub(super) struct Automata {
    parts: Vec<Part>,
}

#[derive(Clone, Debug)]
struct Part {
    texts: Range<usize>,
    bytes: usize,
    automaton: Arc<Automaton>,
}

impl Growing {
    /// Of one that is not empty. Nothing is made yet: a step may mask many values in a row.
    pub(super) fn add(&mut self, text: Vec<u8>) {
        self.texts.push(text);
    }

    /// What finds all texts, for a search of so many bytes.
    pub(super) fn for_search_of(&mut self, length: usize) -> Arc<Automata> {
        let parts = &self.built.parts;
        self.searched = if parts.len() > 1 { self.searched.saturating_add(length) } else { 0 };
        let is_due = self.searched / SEARCHED_PER_BUILT > parts.iter().map(|it| it.bytes).sum();
        let mut texts = parts.last().map_or(0, |it| it.texts.end)..self.texts.len();
        if is_due || !texts.is_empty() {
            let mut parts = parts.clone();
            let mut bytes: usize = self.texts[texts.clone()].iter().map(Vec::len).sum();
            while let Some(last) =
                parts.pop_if(|it| is_due || it.bytes < (GROWTH * bytes).max(PART_BYTES_MIN))
            {
                (texts.start, bytes) = (last.texts.start, bytes + last.bytes);
            }
            let automaton = Arc::new(Automaton::new(&self.texts[texts.clone()]));
            parts.push(Part { texts, bytes, automaton });
            self.built = Arc::new(Automata { parts });
        }
        Arc::clone(&self.built)
    }
}

impl Automata {
    /// The states before the first byte.
    pub(super) fn start(&self) -> Vec<u32> {
        vec![ROOT; self.parts.len()]
    }

    /// As [`Automaton::find`].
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

    /// How many of the last bytes may be the beginning of a text.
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
    fn a_text_is_built_in_a_few_times_and_a_long_search_has_one_automaton() {
        let (mut growing, mut built) = (Growing::default(), 0);
        for number in 0..1_000 {
            growing.add(format!("{number:08}").into());
            let now = growing.for_search_of(0);
            assert!(now.parts.len() <= 6);
            built += now.parts.last().unwrap().texts.len();
        }
        assert!(built < 20_000, "{built}");
        assert!(growing.for_search_of(100).parts.len() > 1);
        assert_eq!(growing.for_search_of(100_000).parts.len(), 1);
    }

    proptest! {
        #[test]
        fn all_is_found_and_held_back_in_whichever_part_it_is(
            values in proptest::collection::vec("[abc]{2,7}", 1..40),
            text in "[abcd]{0,40}",
        ) {
            let mut growing = Growing::default();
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
