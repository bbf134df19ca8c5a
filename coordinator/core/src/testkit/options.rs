//! Parses the arguments of a scenario line.

use std::collections::BTreeMap;

/// The arguments of a line, split into plain words and `key=value` pairs.
#[derive(Debug)]
pub(super) struct Options<'a> {
    pub(super) plain: Vec<&'a str>,
    pub(super) named: BTreeMap<&'a str, &'a str>,
}

impl<'a> Options<'a> {
    pub(super) fn read(words: &[&'a str]) -> Self {
        let mut options = Self { plain: Vec::new(), named: BTreeMap::new() };
        for word in words {
            match word.split_once('=') {
                Some((name, value)) if !name.contains('(') => {
                    options.named.insert(name, value);
                }
                Some(_) | None => options.plain.push(word),
            }
        }
        options
    }

    pub(super) fn flag(&self, flag: &str) -> bool {
        self.plain.contains(&flag)
    }

    pub(super) fn text(&self, name: &str, otherwise: &'a str) -> &'a str {
        self.named.get(name).copied().unwrap_or(otherwise)
    }

    pub(super) fn number(&self, name: &str, otherwise: u64) -> u64 {
        self.named.get(name).map_or(otherwise, |value| {
            value.parse().unwrap_or_else(|_| panic!("`{name}={value}` is no number"))
        })
    }
}
