//! Searches a step's script, its inputs and the job's fetched tools for secrets and variable names.
//! All three are searched because any code that the step runs may read a variable.
//!
//! Every cached step reads its inputs again, and every cache miss copies them again, because a
//! write through a memory map need not update a file's time. Search results are therefore
//! remembered by file content, not by file time.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use aho_corasick::{AhoCorasick, Input, MatchKind};
use parking_lot::Mutex;
use steading_model::Digest;

use super::home::PACKAGES;
use crate::mask::{SEARCHED_BYTES_MAX, SecretScanner, Window, any_window};

/// Where pipelines are.
const PIPELINES: [&str; 4] =
    [".github/workflows/", ".gitea/workflows/", ".forgejo/workflows/", ".steading/"];

/// Most answers that a job remembers, of some 100 bytes each. Further files are read by each step.
const HEARD_MAX: usize = 400_000;

/// Which names of a list a content has, as far as a job has looked: its steps have much the same inputs.
/// Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heard(Arc<Mutex<HashMap<(blake3::Hash, Digest), Found>>>);

/// Positions in a list of names.
type Found = BTreeSet<usize>;

/// Looks for names of variables as whole words, and keeps those that it found.
#[derive(Debug)]
pub(super) struct Names {
    list: Arc<List>,
    found: Mutex<Found>,
}

#[derive(Debug)]
struct List {
    /// Sorted, each once.
    names: Vec<String>,
    hash: blake3::Hash,
    /// None: there are none.
    automaton: Option<AhoCorasick>,
}

impl Names {
    pub(super) fn new(names: impl IntoIterator<Item = String>) -> Self {
        let names = BTreeSet::from_iter(names.into_iter().filter(|name| !name.is_empty()));
        let names = Vec::from_iter(names);
        // Only a search for leftmost matches uses vector instructions for several texts. It refuses
        // more than some gigabytes of them.
        let build = || AhoCorasick::builder().match_kind(MatchKind::LeftmostLongest).build(&names);
        let automaton = (!names.is_empty()).then(|| build().ok()).flatten();
        let hash = blake3::hash(format!("{names:?}").as_bytes());
        Self { list: Arc::new(List { names, hash, automaton }), found: Mutex::default() }
    }

    /// The same names, none of which was said yet.
    pub(super) fn afresh(&self) -> Self {
        Self { list: self.list.clone(), found: Mutex::default() }
    }

    /// Likewise, and others.
    pub(super) fn and(&self, others: impl IntoIterator<Item = String>) -> Self {
        Self::new(self.list.names.iter().cloned().chain(others))
    }

    /// Those that were said so far.
    pub(super) fn said(&self) -> BTreeSet<String> {
        self.found.lock().iter().map(|index| self.list.names[*index].clone()).collect()
    }

    /// Whether nothing is left to look for.
    fn is_idle(&self) -> bool {
        self.list.automaton.is_none() || self.found.lock().len() == self.list.names.len()
    }

    pub(super) fn look_in(&self, text: &str) {
        let all = Window { bytes: text.as_bytes(), first: true, last: true };
        self.list.look(all, &mut self.found.lock());
    }
}

impl List {
    fn look(&self, window: Window<'_>, found: &mut Found) {
        let Some(automaton) = &self.automaton else { return };
        let (bytes, mut from) = (window.bytes, 0);
        let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        while let Some(longest) = automaton.find(Input::new(bytes).range(from..)) {
            let start = longest.start();
            // At the edges the windows before and after it tell.
            let begins = if start == 0 { window.first } else { !is_word(&bytes[start - 1]) };
            let ends = |end: &usize| bytes.get(*end).map_or(window.last, |byte| !is_word(byte));
            // A name may be the beginning of another one, or begin within it.
            for end in (start + 1..=longest.end()).filter(|end| begins && ends(end)) {
                found.extend(
                    self.names.binary_search_by(|it| it.as_bytes().cmp(&bytes[start..end])),
                );
            }
            // None begins within a word.
            from = bytes[start..]
                .iter()
                .position(|it| !is_word(it))
                .map_or(bytes.len(), |at| start + at + 1);
        }
    }
}

impl Heard {
    /// Whether it is known which of the names this content says. If so, they count as said.
    pub(super) fn recalls(&self, names: &Names, digest: &Digest) -> bool {
        let found = self.0.lock().get(&(names.list.hash, *digest)).cloned();
        found.map(|found| names.found.lock().extend(found)).is_some()
    }

    /// Looks for all these names in a content, unless `refuses` says yes to a part of it: then true.
    pub(super) fn read(
        &self,
        all: &[&Names],
        (digest, content): (Option<&Digest>, &mut dyn Read),
        refuses: &dyn Fn(&[u8]) -> bool,
    ) -> io::Result<bool> {
        let automata = all.iter().flat_map(|names| &names.list.automaton);
        let overlap =
            automata.map(|it| it.max_pattern_len() + 2).fold(SEARCHED_BYTES_MAX, usize::max);
        let mut found = vec![Found::new(); all.len()];
        let is_refused = any_window(content, overlap, |window| {
            all.iter().zip(&mut found).for_each(|(names, found)| names.list.look(window, found));
            refuses(window.bytes)
        })?;
        for (names, found) in all.iter().zip(found) {
            names.found.lock().extend(&found);
            let mut heard = self.0.lock();
            if let Some(digest) = digest.filter(|_| !is_refused && heard.len() < HEARD_MAX) {
                heard.insert((names.list.hash, *digest), found);
            }
        }
        Ok(is_refused)
    }
}

/// Whether this is a workflow, also that of a package: what it says of its variables no step reads.
pub(super) fn is_pipeline(path: &str) -> bool {
    let is_in = |folder: &&str| {
        path.match_indices(*folder).any(|(at, _)| at == 0 || path[..at].ends_with('/'))
    };
    steading_workflow::is_yaml(path) && PIPELINES.iter().any(is_in)
}

/// Whether this is a package of a home, for whoever builds with it: many of them name variables that
/// they never read there.
fn is_package(path: &str) -> bool {
    PACKAGES
        .iter()
        .any(|(_, folder)| path.starts_with(folder) && Path::new(path).starts_with(folder))
}

/// For [`steading_cas::tree::CaptureOptions::refuse`]: refuses what is masked, and hears which
/// variables are named. None where there is nothing to look for.
pub(super) fn listen(
    search: &SecretScanner,
    names: &Names,
    heard: &Heard,
) -> Option<impl Fn(&str, Option<&Digest>, &mut dyn Read) -> io::Result<bool> + Sync> {
    let is_idle = search.has_no_secrets() && names.is_idle();
    (!is_idle).then_some(move |path: &str, digest: Option<&Digest>, content: &mut dyn Read| {
        if search.finds_in(path.as_bytes()) {
            return Ok(true);
        }
        let says_nothing = names.is_idle() || is_pipeline(path) || is_package(path);
        let is_idle = says_nothing || digest.is_some_and(|digest| heard.recalls(names, digest));
        let is_clean =
            search.has_no_secrets() || digest.is_some_and(|digest| search.is_known_clean(digest));
        if is_clean && is_idle {
            return Ok(false);
        }
        let names = (!is_idle).then_some(names);
        let refuses = |bytes: &[u8]| !is_clean && search.finds_in(bytes);
        let found = heard.read(names.as_slice(), (digest, content), &refuses)?;
        if let Some(digest) = digest.filter(|_| !found && !is_clean) {
            search.remember_clean(digest);
        }
        Ok(found)
    })
}

/// Folders that a step may mean as a whole, by how it calls them.
pub(super) const WHOLE: [&str; 5] = ["/tmp", "RUNNER_TEMP", "TEMP", "TMP", "TMPDIR"];

/// The word that stands for such a folder among those of a step.
pub(super) fn whole_word(folder: &str) -> String {
    format!("{folder}/*")
}

/// Whether a text names a folder and nothing in it: `ls "$RUNNER_TEMP"`, `cp /tmp/* .`.
pub(super) fn says_whole(text: &str, folder: &str) -> bool {
    let is_name = |c: char| c.is_alphanumeric() || "._-".contains(c);
    text.match_indices(folder).any(|(at, _)| {
        // Where a program is to put what it makes for itself, unless the text goes on with it.
        let is_told = ["TMPDIR=", "TMP=", "TEMP="].iter().any(|name| text[..at].ends_with(name));
        let variables = ["$TMP", "${TMP", "$TEMP", "${TEMP"];
        if is_told && !variables.iter().any(|variable| text.contains(variable)) {
            return false;
        }
        let before = text[..at].chars().next_back();
        if before.is_some_and(|c| is_name(c) || c == '/') {
            return false;
        }
        let after = text[at + folder.len()..].trim_start_matches([')', '}', '"', '\'']);
        if after.starts_with('=') {
            return false;
        }
        match after.strip_prefix('/') {
            Some(inside) => !inside.starts_with(is_name),
            None => !after.starts_with(is_name),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_is_meant_as_a_whole_where_nothing_in_it_is_named() {
        for (text, folder, whole) in [
            ("ls \"$RUNNER_TEMP\"", "RUNNER_TEMP", true),
            ("cp ${RUNNER_TEMP}/* .", "RUNNER_TEMP", true),
            ("cd $RUNNER_TEMP && ls", "RUNNER_TEMP", true),
            ("cat \"$RUNNER_TEMP\"/deps/x ${RUNNER_TEMP}/y", "RUNNER_TEMP", false),
            ("find /tmp -name x", "/tmp", true),
            ("cat /tmp/x; cat src/tmp; rm /tmpfs", "/tmp", false),
        ] {
            assert_eq!(says_whole(text, folder), whole, "{text}");
        }
    }

    #[test]
    fn names_are_whole_words_wherever_they_stand() {
        let long = format!("{} NUMBER", "x ".repeat(100_000));
        for (text, want) in [
            ("echo $NUMBER", "NUMBER"),
            ("os.environ['RUN']; getenv(\"NUMBER\")", "NUMBER RUN"),
            ("RUNNER LINE_NUMBER NUMBER2", ""),
            ("${RUN_ID:-NUMBER}", "NUMBER RUN_ID"),
            (long.as_str(), "NUMBER"),
            ("RUN", "RUN"),
        ] {
            let names = Names::new(["RUN", "RUN_ID", "NUMBER"].map(str::to_owned));
            let search = crate::mask::Secrets::default().search();
            let heard = Heard::default();
            let listen = listen(&search, &names, &heard).unwrap();
            assert!(!listen("file", None, &mut text.as_bytes()).unwrap());
            let said: Vec<String> = names.said().into_iter().collect();
            assert_eq!(said.join(" "), want, "{}", &text[text.len().saturating_sub(50)..]);
        }
    }

    #[test]
    fn names_are_found_within_each_other_in_all_short_texts() {
        let list = ["a", "a-a", "a-b", "ab", "-b", "b-", "bab"];
        let all = Names::new(list.map(str::to_owned));
        for number in 0..3_usize.pow(7) {
            let text =
                String::from_iter((0..7).map(|at| ['a', 'b', '-'][number / 3_usize.pow(at) % 3]));
            let stands_alone = |name: &&str| format!("-{text}-").contains(&format!("-{name}-"));
            let want =
                BTreeSet::from_iter(list.into_iter().filter(stands_alone).map(str::to_owned));
            let names = all.afresh();
            names.look_in(&text);
            assert_eq!(names.said(), want, "{text}");
        }
    }

    #[test]
    fn a_job_reads_a_content_once_for_the_same_names() {
        let (search, heard) = (crate::mask::Secrets::default().search(), Heard::default());
        let step = |list: [&str; 2], script: &str| {
            let (names, mut content) = (Names::new(list.map(str::to_owned)), &b"$B $C"[..]);
            names.look_in(script);
            let digest = Digest { hash: [1; 32], size: 5 };
            listen(&search, &names, &heard).unwrap()("file", Some(&digest), &mut content).unwrap();
            (String::from_iter(names.said()), if content.is_empty() { "read" } else { "known" })
        };
        assert_eq!(step(["A", "B"], "$A"), ("AB".to_owned(), "read"));
        assert_eq!(step(["A", "B"], ""), ("B".to_owned(), "known"));
        assert_eq!(step(["C", "D"], ""), ("C".to_owned(), "read"));
    }

    #[test]
    fn nothing_is_read_where_nothing_is_looked_for() {
        let search = crate::mask::Secrets::default().search();
        assert!(listen(&search, &Names::new([]), &Heard::default()).is_none());
    }
}
