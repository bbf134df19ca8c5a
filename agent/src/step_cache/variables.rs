//! Decides which of a step's environment variables are part of its keys.
//!
//! Reads of variables cannot be observed, so every variable is in the weak key, except the *per-run*
//! variables that would prevent all hits. A per-run variable joins the weak key if the script or
//! `cache.env` names it. It joins the strong key if a file that the step read contains its name.

use std::collections::BTreeMap;

use aho_corasick::{AhoCorasick, MatchKind};

use super::{Request, Uncacheable};

/// A step's variables, divided by how they are keyed.
#[derive(Debug)]
pub(super) struct Variables {
    pub(super) keyed: BTreeMap<String, String>,
    /// The variables that count only if a file names them, in order. There are at most 64.
    pub(super) per_run: Vec<(String, String)>,
    /// Finds the names in `per_run`, and the longer names that contain one of them.
    names: AhoCorasick,
}

impl Variables {
    /// # Errors
    ///
    /// A variable that is not per-run holds a secret, or the script names one that does.
    pub(super) fn of(
        request: &Request,
        is_ignored: impl Fn(&str) -> bool,
    ) -> Result<Self, Uncacheable> {
        let (mut keyed, mut per_run) = (BTreeMap::new(), Vec::new());
        let all = BTreeMap::from_iter(request.command.env.iter().cloned());
        for (name, value) in all.iter().filter(|(_, it)| !request.runner_files.contains(it)) {
            let is_listed = request.spec.env.contains(name);
            let is_per_run = request.per_run.contains(name)
                && per_run.len() < u64::BITS as usize
                && !is_listed
                && !names(&request.script, name);
            if !is_per_run && request.holds_secret(value) {
                return Err(holds_secret(name));
            }
            match is_per_run {
                _ if is_ignored(name) && !is_listed => (),
                true => per_run.push((name.clone(), value.clone())),
                false => drop(keyed.insert(name.clone(), value.clone())),
            }
        }
        let searched = || per_run.iter().map(|(name, _)| name);
        let longer = all.keys().filter(|name| {
            searched().all(|it| it != *name) && searched().any(|it| name.starts_with(it.as_str()))
        });
        let names = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(searched().chain(longer))
            .map_err(|error| Uncacheable(error.to_string()))?;
        Ok(Self { keyed, per_run, names })
    }

    /// Returns one bit for each per-run variable that `text` names.
    pub(super) fn mentions(&self, text: &[u8]) -> u64 {
        let found = self.names.find_iter(text).map(|it| it.pattern().as_usize());
        found.filter(|index| *index < self.per_run.len()).fold(0, |bits, index| bits | 1 << index)
    }

    /// Returns the variables for the bits in `mentions`.
    pub(super) fn mentioned(&self, mentions: u64) -> impl Iterator<Item = &(String, String)> {
        let numbered = self.per_run.iter().enumerate();
        numbered.filter(move |(index, _)| mentions >> index & 1 == 1).map(|(_, it)| it)
    }

    /// Returns the length of the longest name that [`Self::mentions`] looks for.
    pub(super) fn name_bytes_max(&self) -> usize {
        self.names.max_pattern_len()
    }
}

pub(super) fn holds_secret(name: &str) -> Uncacheable {
    Uncacheable(format!("the variable `{name}` holds a secret"))
}

/// Whether a word of `script` is `name`, or a prefix of it that ends in `_`, as in `${!GITHUB_@}`.
fn names(script: &str, name: &str) -> bool {
    let mut words = script.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_prefix = |word: &str| word.len() > 1 && word.ends_with('_') && name.starts_with(word);
    words.any(|word| word == name || is_prefix(word) || name.split('_').next() == Some(word))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_names_a_variable_by_its_name_or_its_prefix() {
        for script in ["echo ${GITHUB_RUN_ID}x", "env | grep ^GITHUB", "echo ${!GITHUB_RUN_@}"] {
            assert!(names(script, "GITHUB_RUN_ID"), "{script}");
        }
        for script in ["echo a >> $GITHUB_OUTPUT", "echo $GITHUB_RUN_IDS", "git log"] {
            assert!(!names(script, "GITHUB_RUN_ID"), "{script}");
        }
    }
}
