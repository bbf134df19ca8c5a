//! Decides which of a step's environment variables are part of its keys.
//!
//! Reads of variables cannot be observed, so every variable is in the weak key, except the
//! *per-run* variables such as `GITHUB_SHA`, which would prevent all hits. A per-run variable is
//! added to the weak key if the script, another variable or `cache.env` names it. A per-run
//! variable is added to the strong key if its name occurs in a file that the step read.

use std::collections::BTreeMap;

use aho_corasick::{AhoCorasick, Match, MatchKind};

use super::{Request, Uncacheable};

/// A step's environment variables, grouped by the key that they belong to.
#[derive(Debug)]
pub(super) struct Variables {
    pub(super) keyed: BTreeMap<String, String>,
    /// The variables that are keyed only if a file names them, sorted by name. There are at most
    /// 64, so that a `u64` bit mask can represent any subset.
    pub(super) per_run: Vec<(String, String)>,
    /// Finds the names in `per_run`. Longer variable names that start with such a name are
    /// included, so that `GITHUB_REF_NAME` does not count as a mention of `GITHUB_REF`.
    names: AhoCorasick,
    /// Set if the script, or a variable that would be keyed, holds a secret.
    pub(super) secret: Option<Uncacheable>,
}

impl Variables {
    pub(super) fn of(
        request: &Request,
        is_ignored: impl Fn(&str) -> bool,
    ) -> Result<Self, Uncacheable> {
        let (mut keyed, mut per_run) = (BTreeMap::new(), Vec::new());
        let all = BTreeMap::from_iter(request.command.env.iter().cloned());
        let has_secret = request.holds_secret(&request.script);
        let mut secret =
            has_secret.then(|| Uncacheable("the step's script contains a secret".to_owned()));
        // A variable's value may be a command, or a makefile fragment that expands other variables.
        let values = all.iter().filter(|(name, _)| !request.per_run.contains(*name)).map(|it| it.1);
        let texts = Vec::from_iter(values.chain(&request.command.argv).chain([&request.script]));
        for (name, value) in all.iter().filter(|(_, it)| !request.runner_files.contains(it)) {
            let is_listed = request.spec.env.contains(name);
            let is_per_run = request.per_run.contains(name)
                && per_run.len() < u64::BITS as usize
                && !is_listed
                && !texts.iter().any(|text| names(text, name));
            if !is_per_run && request.holds_secret(value) {
                secret.get_or_insert_with(|| holds_secret(name));
                continue;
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
        Ok(Self { keyed, per_run, names, secret })
    }

    /// Returns one bit for each per-run variable that `text` names.
    pub(super) fn mentions(&self, text: &[u8]) -> u64 {
        // Binaries store strings without separators, so a name counts even inside a longer word. A
        // name without an underscore, such as `RUN`, is often part of an unrelated name, so it
        // counts only if no capital letter or underscore is adjacent.
        let continues = |at: Option<usize>| {
            at.and_then(|at| text.get(at)).is_some_and(|it| it.is_ascii_uppercase() || *it == b'_')
        };
        let is_name = |it: &Match| {
            text[it.range()].contains(&b'_')
                || !continues(it.start().checked_sub(1)) && !continues(Some(it.end()))
        };
        let found = self.names.find_iter(text).filter(is_name).map(|it| it.pattern().as_usize());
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

/// Whether `script` may refer to the variable `name`. A word matches if it is the full name, the
/// part before the first `_`, or a prefix that ends in `_`, as in `${!GITHUB_@}`.
fn names(script: &str, name: &str) -> bool {
    if !script.contains(name.split('_').next().unwrap_or(name)) {
        return false;
    }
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
