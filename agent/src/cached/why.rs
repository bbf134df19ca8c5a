//! Why a step was executed again: what differs from its last execution on this machine, or what the farm
//! knows of it ([`crate::cached::last`]), in one sentence. Only for people, so what cannot be read or written is left.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use steading_cas::Store;
use steading_cas::tree::{self, Directory, Entry};
use steading_model::Digest;

use super::platform::OF_STEPS;
use super::unfit::AppliesTo;

/// Names among what a key was made of which step wrote what.
pub(super) const ORDER: &str = "an earlier step that wrote its inputs, or the order of these,";
pub(super) const SCRIPT: &str = "the script";
pub(super) const VARIABLE: &str = "the variable";
pub(super) const LIST_OF_INPUTS: &str = "the list of inputs";
pub(super) const REPOSITORY_PATHS: &str = "where there are repositories";
pub(super) const BESIDE_WORKSPACE: &str = "what stands beside the workspace";
pub(super) const SEEN_IN: &str = "what the step sees in";

/// How long a reason is believed: what the machine lacked it may have by then. Milliseconds.
const BELIEVED_FOR_MS: u64 = 24 * 3_600_000;

/// Of a folder around the workspace with more entries, only that it changed is told.
const LISTED_MAX: usize = 64;

/// What a key was made of, by names that people know. Values are digests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Parts {
    pub action: String,
    /// Of the inputs' tree.
    pub inputs: String,
    pub named: BTreeMap<String, String>,
    /// The [`list`] of those of `named` that are small folders.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub within: BTreeMap<String, BTreeMap<String, u16>>,
    /// Of what its script and the files that this names say, and of the variables that people set.
    pub asks: String,
    /// Why no result of this action can be kept, if it was tried.
    pub unfit: Option<String>,
    /// Since when, milliseconds since the epoch.
    pub unfit_ms: u64,
    /// Absent from records of release 0.2.0.
    #[serde(default)]
    pub(super) unfit_applies_to: AppliesTo,
}

impl Parts {
    /// Of the last execution of the step of this name; none where it never was executed.
    pub(super) fn of_last(dir: &Path, step: &str) -> Option<Self> {
        serde_json::from_slice(&fs::read(file(dir, step)).ok()?).ok()
    }

    /// Why this need not be tried in a sandbox. A script that asked git does so again, whatever else
    /// its inputs are. A day later it is tried once more.
    pub(super) fn unfit_for(&self, now: &Self, now_ms: u64) -> Option<&String> {
        let (same_key, same_script) = (self.action == now.action, self.asks == now.asks);
        let applies = match self.unfit_applies_to {
            AppliesTo::KeyOrScript => same_key || same_script,
            AppliesTo::Key => same_key,
            AppliesTo::Script => same_script,
        };
        let is_old = now_ms.saturating_sub(self.unfit_ms) >= BELIEVED_FOR_MS;
        self.unfit.as_ref().filter(|_| applies && !is_old)
    }

    /// What has changed since then; none where the same was executed. `inputs`: the paths that differ.
    pub(super) fn changed_since(
        &self,
        last: &Self,
        inputs: impl FnOnce() -> Option<Vec<String>>,
    ) -> Option<String> {
        if last.action == self.action {
            return None;
        }
        // Compare only names that both keys have. The script and the inputs determine which
        // variables are part of a key, so a variable that comes or goes has not itself changed.
        let differs = |name: &str| {
            last.named.get(name).zip(self.named.get(name)).is_some_and(|(last, now)| last != now)
        };
        let first = match last.inputs == self.inputs {
            true => self.changed_beside_inputs(last),
            // Files that it newly sees have not changed for that.
            false if differs(LIST_OF_INPUTS) => LIST_OF_INPUTS.to_owned(),
            false => match &inputs().unwrap_or_default()[..] {
                [] => "an input".to_owned(),
                [one] => format!("the input `{one}`"),
                all => format!("the inputs {}", some_of(all)),
            },
        };
        // Who takes back the first would wonder again. Of all else it cannot be told whether it follows from that.
        let by_people = |name: &&String| *name == SCRIPT || name.starts_with(VARIABLE);
        let more = self.named.keys().filter(by_people).filter(|it| **it != first && differs(it));
        Some(match Vec::from_iter(more)[..] {
            [] => first,
            [one] => format!("{first} and {one}"),
            [one, two] => format!("{first}, {one} and {two}"),
            [one, ref rest @ ..] => format!("{first}, {one} and {} more", rest.len()),
        })
    }

    fn changed_beside_inputs(&self, last: &Self) -> String {
        let names =
            self.named.keys().chain(last.named.keys()).filter(|name| *name != LIST_OF_INPUTS);
        let changed = names.filter(|name| self.named.get(*name) != last.named.get(*name));
        // Whatever an earlier step runs changes the order, too; and the script decides which tools count.
        let changed = changed.min_by_key(|name| (*name == ORDER, *name != SCRIPT));
        let name = changed.map_or("the cache key", String::as_str);
        let lists = last.within.get(name).zip(self.within.get(name));
        match &lists.map(|(last, now)| differences(last, now)).unwrap_or_default()[..] {
            [] => describe(name),
            paths => format!("{} ({})", describe(name), some_of(paths)),
        }
    }

    /// Those of its inputs that are not as among these, if the store still has their folders.
    pub(super) fn differs_from(&self, store: &Store, inputs: &Directory) -> Option<Vec<String>> {
        let before = tree::load(store, &self.inputs.parse::<Digest>().ok()?).ok()?;
        Some(differences(&list(&before), &list(inputs)))
    }

    /// To be compared with by the next execution.
    pub(super) fn remember(&self, dir: &Path, step: &str) {
        let file = file(dir, step);
        let bytes = serde_json::to_vec(self).expect("texts have a JSON form");
        let folder = file.parent().unwrap_or(dir);
        let written = fs::create_dir_all(folder).and_then(|()| fs::write(&file, bytes));
        if let Err(error) = written {
            tracing::debug!(
                %error,
                "cannot record the step's cache key for later miss explanations"
            );
        }
    }
}

/// The text shown for an entry of [`Parts::named`]. The entries' names are stored and compared
/// across agent versions, so rewording a name would report a change that never happened.
fn describe(name: &str) -> String {
    match name {
        ORDER => "the command or order of the earlier steps that wrote the inputs".to_owned(),
        REPOSITORY_PATHS => "the set of Git repositories and files hidden from the step".to_owned(),
        BESIDE_WORKSPACE => "the content of the workspace's parent directory".to_owned(),
        _ => match name.strip_prefix(SEEN_IN) {
            Some(path) => format!("the content of{path}"),
            None => name.to_owned(),
        },
    }
}

fn file(dir: &Path, step: &str) -> PathBuf {
    let name = blake3::hash(step.as_bytes()).to_hex();
    dir.join(OF_STEPS).join(&name[..32])
}

fn some_of(paths: &[String]) -> String {
    match paths {
        [one, two, _, ..] => format!("`{one}`, `{two}` and {} more", paths.len() - 2),
        few => format!("`{}`", few.join("` and `")),
    }
}

/// None where that would be long.
pub(super) fn short_list(folder: &Directory) -> Option<BTreeMap<String, u16>> {
    let mut count = 0;
    folder.visit(&mut |_, _| count += 1);
    (count <= LISTED_MAX).then(|| list(folder))
}

/// Each path with 16 bits of what it is.
pub(super) fn list(inputs: &Directory) -> BTreeMap<String, u16> {
    let mut list = BTreeMap::new();
    inputs.visit(&mut |path, entry| {
        let told = match entry {
            Entry::File(file) => format!("{} {}", file.digest, file.permissions()),
            Entry::Symlink { target } => format!("link {target}"),
            Entry::Directory(folder) => format!("folder {:?}", folder.mode),
        };
        let [one, other, ..] = *blake3::hash(told.as_bytes()).as_bytes();
        list.insert(path.to_owned(), u16::from_le_bytes([one, other]));
    });
    list
}

/// The paths that are not the same in both, but for folders that came or went with one of these.
pub(super) fn differences(
    before: &BTreeMap<String, u16>,
    now: &BTreeMap<String, u16>,
) -> Vec<String> {
    let all = before.keys().chain(now.keys()).filter(|path| before.get(*path) != now.get(*path));
    let all = BTreeSet::from_iter(all.map(String::as_str));
    let above = BTreeSet::from_iter(all.iter().filter_map(|path| Some(path.rsplit_once('/')?.0)));
    all.difference(&above).map(|path| (*path).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use steading_cas::StoreOptions;
    use steading_cas::tree::FileEntry;

    use super::super::unfit::{ASKS_GIT, WRITES_BESIDE};
    use super::*;

    #[test]
    fn a_script_that_fits_no_cache_is_not_tried_with_other_inputs_for_a_day() {
        let of = |action: &str, script: &str| Parts {
            action: action.to_owned(),
            asks: script.to_owned(),
            ..Parts::default()
        };
        let last = |why: &str| Parts {
            unfit: Some(why.to_owned()),
            unfit_ms: 1_000,
            unfit_applies_to: AppliesTo::of(why),
            ..of("1", "make")
        };
        for (why, now, now_ms, unfit) in [
            (ASKS_GIT, of("2", "make"), 1_001, true),
            (ASKS_GIT, of("2", "make"), 1_000 + BELIEVED_FOR_MS, false),
            (ASKS_GIT, of("2", "make all"), 1_001, false),
            (&format!("{WRITES_BESIDE}: `~/a`"), of("2", "make"), 1_001, true),
            ("the step creates a Git repository", of("2", "make"), 1_001, false),
            ("the step creates a Git repository", of("1", "make"), 1_001, true),
            ("the step creates a Git repository", of("1", "make"), 1_000 + BELIEVED_FOR_MS, false),
        ] {
            assert_eq!(
                last(why).unfit_for(&now, now_ms).is_some(),
                unfit,
                "{why} {now:?} {now_ms}"
            );
        }
    }

    #[test]
    fn a_reason_that_release_0_2_recorded_still_applies_to_the_same_script() {
        let record = r#"{"action": "1", "inputs": "", "named": {}, "asks": "make", "unfit_ms": 1000,
            "unfit": "it writes outside of the workspace, which no result holds: `~/a`"}"#;
        let last: Parts = serde_json::from_str(record).unwrap();
        let now = Parts { action: "2".to_owned(), asks: "make".to_owned(), ..Parts::default() };
        assert!(last.unfit_for(&now, 1_001).is_some());
    }

    #[test]
    fn people_are_told_what_changed() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions { bytes_max: 1 << 20, durable: false };
        let store = Store::open(&dir.path().join("cas"), options).unwrap();
        let make = |action: &str, file: u8, tool: &str| {
            let mut inputs = Directory::default();
            let entry = FileEntry::with_mode(Digest { hash: [file; 32], size: 1 }, 0o644);
            inputs.insert("src/main.c", Entry::File(entry)).unwrap();
            let root = tree::save(&store, &inputs).unwrap().root.to_string();
            let named = BTreeMap::from([("`/usr`".to_owned(), tool.to_owned())]);
            (Parts { action: action.to_owned(), inputs: root, named, ..Parts::default() }, inputs)
        };
        let told = |(parts, inputs): &(Parts, Directory)| {
            let last = Parts::of_last(dir.path(), "build")?;
            parts.changed_since(&last, || last.differs_from(&store, inputs))
        };
        let first = make("1", 1, "gcc 12");
        assert_eq!(told(&first), None, "there is nothing to compare with");
        first.0.remember(dir.path(), "build");
        assert_eq!(told(&first), None);
        assert_eq!(told(&make("2", 2, "gcc 12")).unwrap(), "the input `src/main.c`");
        assert_eq!(told(&make("3", 1, "gcc 13")).unwrap(), "`/usr`");
        let mut other = make("3", 1, "gcc 13");
        other.0.named.insert(SCRIPT.to_owned(), "uname".to_owned());
        assert_eq!(told(&other).unwrap(), SCRIPT);
        let mut more = make("4", 2, "gcc 12");
        for (path, want) in [
            ("new/a.h", "the inputs `new/a.h` and `src/main.c`"),
            ("z", "the inputs `new/a.h`, `src/main.c` and 1 more"),
        ] {
            more.1.insert(path, Entry::Symlink { target: "x".to_owned() }).unwrap();
            assert_eq!(told(&more).unwrap(), want);
        }
        let listing = |(mut parts, inputs): (Parts, Directory), list: &str| {
            parts.named.insert(LIST_OF_INPUTS.to_owned(), list.to_owned());
            (parts, inputs)
        };
        assert_eq!(told(&listing(make("3", 1, "gcc 13"), "src")).unwrap(), "`/usr`");
        listing(first, "src").0.remember(dir.path(), "build");
        assert_eq!(told(&listing(more, ".")).unwrap(), "the list of inputs");
    }

    #[test]
    fn all_that_people_have_changed_is_named_and_no_variable_that_only_came_with_that() {
        let parts = |inputs: &str, script: &str, variables: &[(&str, &str)]| {
            let named = variables.iter().map(|(name, it)| (format!("{VARIABLE} `{name}`"), *it));
            let named = named.chain([(SCRIPT.to_owned(), script)]);
            let named = BTreeMap::from_iter(named.map(|(name, it)| (name, it.to_owned())));
            let action = format!("{inputs} {named:?}");
            Parts { action, inputs: inputs.to_owned(), named, ..Parts::default() }
        };
        let last = parts("1", "make", &[("A", "1"), ("B", "1")]);
        for (now, want) in [
            (parts("1", "make $C", &[("A", "1"), ("C", "1")]), "the script"),
            (
                parts("1", "make", &[("A", "2"), ("B", "2")]),
                "the variable `A` and the variable `B`",
            ),
            (parts("2", "cc", &[("A", "2")]), "an input, the script and the variable `A`"),
            (parts("2", "cc", &[("A", "2"), ("B", "2")]), "an input, the script and 2 more"),
        ] {
            assert_eq!(now.changed_since(&last, || None).unwrap(), want);
        }
    }
}
