//! The environment of a cached step. A cached step gets the same variables as other steps, except
//! for secret and run-specific variables, which are omitted unless the step's `env`, script or
//! inputs name them.
//!
//! If the step gets a secret, its result is not stored. A hash of the secret in the key would let
//! anyone who can read the cache guess weak secrets.

use std::collections::{BTreeMap, BTreeSet};

use super::platform::Toolset;
use super::{COMMAND_FILES, CachedError, Request, STEADING_DIR, event_inside};
use crate::exec::workspace::StepPaths;
use crate::mask::SecretScanner;
use crate::sandbox::{HOME, USER};

/// How variables begin by which the run and the machine speak of themselves.
const PREFIXES: [&str; 2] = ["GITHUB_", "RUNNER_"];

/// With what a script may mean all variables that begin so: `env | grep ^GITHUB`.
fn beginnings(script: &str) -> BTreeSet<&str> {
    let lists = |line: &&str| line.to_ascii_lowercase().contains("env") || line.contains("${!");
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let words = script.lines().filter(lists).flat_map(|line| line.split(move |c| !is_word(c)));
    words.filter(|word| word.starts_with("GITHUB") || word.starts_with("RUNNER")).collect()
}

/// Whether a value is a program's options, which that reads though nothing names it. A key by itself has no such words.
fn has_flags(value: &str) -> bool {
    let is_flag = |word: &str| {
        let name = word.strip_prefix("--").or(word.strip_prefix('-'));
        name.is_some_and(|it| it.starts_with(char::is_alphabetic))
    };
    // An event has all kinds of words.
    !value.starts_with('{') && value.contains(' ') && value.split(' ').any(is_flag)
}

/// What is known of them before the inputs were looked into.
#[derive(Debug)]
pub(super) struct Variables<'a> {
    given: Vec<(&'a String, &'a String)>,
    /// What speaks of the run and the machine: passed only to a step that declares or says it.
    of_the_runner: Vec<(&'a String, &'a String)>,
    /// Names of those that hold something masked. If the step gets one, nothing of it is kept,
    /// and its value joins no key.
    masked: BTreeSet<String>,
    /// The step gets them if something that it runs names them.
    pub open: BTreeSet<String>,
}

/// What a step gets.
#[derive(Debug)]
pub(super) struct Environment {
    pub all: BTreeMap<String, String>,
    /// Those of them that hold something masked.
    pub masked: BTreeSet<String>,
    /// What other steps get, and this one does not.
    pub left_out: BTreeSet<String>,
}

/// Looks at the variables of a request. What the step may need to fetch something is passed, and
/// what it names itself, or the secret in it.
///
/// # Errors
///
/// [`CachedError::NoSuchSecret`] for a secret that the job does not have.
pub(super) fn variables<'a>(
    request: &'a Request,
    search: &SecretScanner,
) -> Result<Variables<'a>, CachedError> {
    let spec = &request.spec;
    let named = spec.secrets.iter().map(|name| {
        request.secrets.named(name).ok_or_else(|| CachedError::NoSuchSecret(name.clone()))
    });
    let named: Vec<String> = named.collect::<Result<_, _>>()?;
    let (mut given, mut of_the_runner) = (Vec::new(), Vec::new());
    let (mut masked, mut open) = (BTreeSet::new(), BTreeSet::new());
    let runners = request.of_the_runner.iter().map(|(name, value)| ((name, value), true));
    for ((name, value), is_runners) in request.env.iter().map(|it| (it, false)).chain(runners) {
        // What is too short to be looked for is known where it stands alone.
        let is_masked = search.finds_in(value.as_bytes()) || request.secrets.masks_entirely(value);
        if is_masked {
            masked.insert(name.clone());
        } else if is_runners && !spec.env.contains(name) {
            of_the_runner.push((name, value));
            continue;
        }
        given.push((name, value));
        let needs = is_masked
            && (spec.network_max_age_s.is_some()
                || has_flags(value)
                || named.iter().any(|it| !it.is_empty() && value.contains(it.as_str())));
        let matters = is_masked || request.of_the_run.contains(name);
        if matters && !needs && !spec.env.contains(name) {
            open.insert(name.clone());
        }
    }
    Ok(Variables { given, of_the_runner, masked, open })
}

impl Variables<'_> {
    /// Decides, once all that the step runs was looked into, and adds what every step has. `said`:
    /// the open ones that were named there.
    pub(super) fn settle(
        mut self,
        request: &Request,
        tools: &Toolset,
        said: &BTreeSet<String>,
        words: &BTreeSet<String>,
    ) -> Environment {
        let left_out: BTreeSet<String> = self.open.difference(said).cloned().collect();
        self.given.retain(|(name, _)| !left_out.contains(*name));
        self.masked.retain(|name| !left_out.contains(name));
        let mut begun = beginnings(&request.script);
        begun.retain(|begun| !self.of_the_runner.iter().any(|(name, _)| name == begun));
        self.of_the_runner.retain(|(name, _)| {
            words.contains(*name) || begun.iter().any(|begun| name.starts_with(begun))
        });
        self.given.append(&mut self.of_the_runner);
        let mut all = constant(request.workspace.step_paths());
        for (name, value) in self.given {
            if !(is_of_the_runner(name) && all.contains_key(name)) {
                all.insert(name.clone(), value.clone());
            }
        }
        all.extend(tools.java.clone().map(|it| ("JAVA_HOME".to_owned(), it)));
        all.insert("PATH".to_owned(), tools.path.join(":"));
        Environment { all, masked: self.masked, left_out }
    }
}

impl Environment {
    /// Names and values that may be told.
    pub(super) fn told(&self) -> impl Iterator<Item = (&String, &String)> {
        self.all.iter().filter(|(name, _)| !self.masked.contains(*name))
    }

    /// For the step's log; none where there is nothing to say.
    pub(super) fn note(&self) -> Option<String> {
        let names: Vec<&str> = self.left_out.iter().map(String::as_str).collect();
        (!names.is_empty()).then(|| {
            format!(
                "variables not passed to this cached step: `{}`; they contain a secret or differ \
                 in every run, and neither the script nor its inputs mention them; if the step \
                 needs one, set it in the step's `env`",
                names.join("`, `")
            )
        })
    }
}

/// Whether compilers and their like read it though nothing names it. Not those that are used for passwords, as `MAVEN_OPTS`.
pub(crate) fn steers_builds(name: &str) -> bool {
    const OTHERS: [&str; 9] = [
        "CC",
        "CGO_ENABLED",
        "CXX",
        "GOARCH",
        "GOOS",
        "NODE_ENV",
        "NODE_OPTIONS",
        "PYTEST_ADDOPTS",
        "SOURCE_DATE_EPOCH",
    ];
    const FLAGS: [&str; 9] = ["AS", "C", "CPP", "CXX", "F", "GO", "LD", "RUST", "RUSTDOC"];
    let of_flags = name.trim_start_matches("CGO_").strip_suffix("FLAGS");
    OTHERS.contains(&name) || of_flags.is_some_and(|it| FLAGS.contains(&it))
}

pub(super) fn is_of_the_runner(name: &str) -> bool {
    PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// What every cached step finds in its environment. Its folders are where the job's other steps
/// see theirs: the same places for all jobs, but for those that have to see the machine's own paths.
fn constant(seen: &StepPaths) -> BTreeMap<String, String> {
    let event = event_inside();
    let (workspace, temp) = (seen.workspace.to_string_lossy(), seen.temp.to_string_lossy());
    let fixed = [
        ("CI", "true"),
        ("GITHUB_ACTIONS", "true"),
        ("GITHUB_EVENT_PATH", &event),
        ("GITHUB_WORKSPACE", &workspace),
        ("HOME", HOME),
        ("LANG", "C.UTF-8"),
        ("LOGNAME", USER),
        ("RUNNER_TEMP", &temp),
        ("SHELL", "/bin/sh"),
        ("TZ", "UTC"),
        ("USER", USER),
    ];
    let files = COMMAND_FILES
        .iter()
        .map(|(name, file)| ((*name).to_owned(), format!("{STEADING_DIR}/commands/{file}")));
    fixed
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into_iter()
        .chain(files)
        .collect()
}
