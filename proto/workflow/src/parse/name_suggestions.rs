//! Helpers for names in diagnostics: formatting lists, "did you mean" suggestions, and detecting
//! duplicates.

use std::cell::Cell;
use std::collections::BTreeSet;

use crate::expression::fold_case;
use crate::job::DEFAULT_LABELS;

/// Maximum number of names listed in one message.
const LISTED_MAX: usize = 30;

/// Longer names get no suggestions, because computing an edit distance takes quadratic time.
const LENGTH_MAX: usize = 64;

/// The budget for all suggestions in one file, in character comparisons. This is enough for one
/// suggestion among 4,000 names of 20 characters.
const COMPARISONS_MAX: usize = 2_000_000;

/// Suggests names within a fixed budget, so that a file with thousands of unknown names is refused
/// as quickly as any other file. Messages beyond the budget get no suggestion.
#[derive(Debug, Default)]
pub(super) struct Suggestions {
    comparisons: Cell<usize>,
}

impl Suggestions {
    pub(super) fn did_you_mean<S: AsRef<str>>(
        &self,
        name: &str,
        known: impl IntoIterator<Item = S>,
    ) -> Option<String> {
        let mut affordable = Vec::new();
        for other in known {
            let [one, two] = [name, other.as_ref()].map(|it| it.len().min(LENGTH_MAX) + 1);
            self.comparisons.update(|it| it + one * two);
            if self.comparisons.get() > COMPARISONS_MAX {
                return None;
            }
            affordable.push(other);
        }
        did_you_mean(name, &affordable)
    }
}

/// Formats names for a message, as in "`a`, `b` and `c`".
pub(super) fn list<'s>(names: impl Iterator<Item = &'s str>) -> String {
    let mut names: Vec<String> =
        names.take(LISTED_MAX + 1).map(|name| format!("`{name}`")).collect();
    if names.len() > LISTED_MAX {
        names.truncate(LISTED_MAX);
        names.push("others".to_owned());
    }
    match names.split_last() {
        None => "none".to_owned(),
        Some((last, [])) => last.clone(),
        Some((last, first)) => format!("{} and {last}", first.join(", ")),
    }
}

/// Returns a "did you mean" hint if one of `known` is close to `name`.
pub fn did_you_mean<S: AsRef<str>>(name: &str, known: &[S]) -> Option<String> {
    let wanted = fold_case(name);
    let (distance, best) = known
        .iter()
        .map(|known| (distance(&wanted, &fold_case(known.as_ref())), known.as_ref()))
        .min()?;
    let length = name.chars().count();
    (distance < length && distance <= 1 + length / 4).then(|| format!("did you mean `{best}`?"))
}

/// Returns the standard runner label that is one typo away from `label`. Labels with different
/// digits are different releases rather than typos. One-word labels are never suggested, because a
/// similar word may be a custom label.
pub fn suggest_label(label: &str) -> Option<&'static str> {
    let digits = |text: &str| text.replace(|c: char| !c.is_ascii_digit(), "");
    let is_near = |it: &&str| digits(it) == digits(label) && distance(label, it) == 1;
    DEFAULT_LABELS.into_iter().filter(|it| it.contains('-')).find(is_near)
}

/// The edit distance between two strings, counting insertions, deletions, substitutions and swaps
/// of adjacent characters.
fn distance(from: &str, to: &str) -> usize {
    let [from, to] = [from, to].map(|it| Vec::from_iter(it.chars().take(LENGTH_MAX + 1)));
    if from.len() > LENGTH_MAX || to.len() > LENGTH_MAX {
        return usize::MAX;
    }
    let mut rows: Vec<Vec<usize>> = vec![(0..=to.len()).collect()];
    for i in 1..=from.len() {
        let mut row = vec![i];
        for j in 1..=to.len() {
            let changed = usize::from(from[i - 1] != to[j - 1]);
            let mut cost =
                (rows[i - 1][j] + 1).min(row[j - 1] + 1).min(rows[i - 1][j - 1] + changed);
            if i > 1 && j > 1 && from[i - 1] == to[j - 2] && from[i - 2] == to[j - 1] {
                cost = cost.min(rows[i - 2][j - 2] + 1);
            }
            row.push(cost);
        }
        rows.push(row);
    }
    rows[from.len()][to.len()]
}

/// A case-insensitive set of names.
#[derive(Debug, Default)]
pub(super) struct NameSet {
    seen: BTreeSet<String>,
}

impl NameSet {
    /// Adds a name. Returns false if the name was already present.
    pub(super) fn insert(&mut self, name: &str) -> bool {
        self.seen.insert(fold_case(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggestions_stop_when_their_budget_is_spent() {
        let (suggestions, known) = (Suggestions::default(), ["a".repeat(60), "b".repeat(60)]);
        let typo = "a".repeat(59);
        let found = (0..1_000).map_while(|_| suggestions.did_you_mean(&typo, &known)).count();
        assert_eq!(found, COMPARISONS_MAX / (2 * 60 * 61));
    }

    #[test]
    fn label_typos_are_distinguished_from_custom_labels() {
        for (label, want) in [
            ("ubuntu-lastest", Some("ubuntu-latest")),
            ("ubunut-latest", Some("ubuntu-latest")),
            ("ubuntu24.04", Some("ubuntu-24.04")),
            ("self_hosted", Some("self-hosted")),
            ("ubuntu-28.04", None),
            ("ubuntu-24.04-arm", None),
            ("ubuntu-latest-m", None),
            ("ubuntu-latest8", None),
            ("macos-latest", None),
            ("hosta", None),
        ] {
            assert_eq!(suggest_label(label), want, "{label}");
        }
    }
}
