//! What steps ask of the machine, and which of them get the same answer.

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};
use std::path::PathBuf;

use steading_cas::tree::Directory;
use tokio_util::sync::CancellationToken;

use super::machine::{ASKS_FOR_FEATURES, ASKS_FOR_KERNEL};
use crate::cached::path::Place;
use crate::exec::workspace::Workspace;

/// What one step asks.
#[derive(Debug, Clone, Copy)]
pub struct ToolQuery<'a> {
    pub words: &'a BTreeSet<String>,
    pub script: &'a str,
    /// `cache.tools`.
    pub tools: &'a [String],
    pub(in crate::cached) path: &'a [Place],
    /// Programs of the machine that the job's own folders of PATH link to.
    pub linked: &'a [PathBuf],
    /// PYENV_VERSION of the step, where it sets one.
    pub python: Option<&'a str>,
    /// Likewise JAVA_HOME.
    pub java: Option<&'a str>,
    pub workspace: &'a Workspace,
    /// What it sees of that.
    pub inputs: &'a Directory,
    pub working_directory: &'a str,
    /// Ends the reading of tools, which may take minutes. What was read is remembered.
    pub cancel: &'a CancellationToken,
}

/// A query that was about the machine alone: it named no tools, and opened no home.
#[derive(Debug)]
pub(super) struct Asked {
    /// A word that is the beginning of none of these changes nothing.
    listened_for: BTreeSet<String>,
    /// The others.
    words: Vec<String>,
    path: Vec<Place>,
    linked: Vec<PathBuf>,
    java: Option<String>,
    workspace: PathBuf,
}

impl Asked {
    /// `programs`: those by whose names the plan was decided.
    pub(super) fn of(query: &ToolQuery<'_>, programs: BTreeSet<String>) -> Self {
        let mut listened_for = programs;
        listened_for.extend(ASKS_FOR_FEATURES.iter().chain(&ASKS_FOR_KERNEL).map(|&it| it.into()));
        Self {
            words: heard(&listened_for, query.words).cloned().collect(),
            listened_for,
            path: query.path.to_vec(),
            linked: query.linked.to_vec(),
            java: query.java.map(str::to_owned),
            workspace: query.workspace.dir(),
        }
    }

    /// Whether its answer is that of this query, too.
    pub(super) fn answers(&self, query: &ToolQuery<'_>) -> bool {
        query.tools.is_empty()
            && self.workspace == query.workspace.dir()
            && (&self.path[..], &self.linked[..]) == (query.path, query.linked)
            && self.java.as_deref() == query.java
            && heard(&self.listened_for, query.words).eq(&self.words)
    }
}

fn heard<'a>(
    listened_for: &'a BTreeSet<String>,
    words: &'a BTreeSet<String>,
) -> impl Iterator<Item = &'a String> {
    words.iter().filter(|word| {
        let mut from_it = listened_for.range::<str, _>((Included(word.as_str()), Unbounded));
        from_it.next().is_some_and(|name| name.starts_with(*word))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs;

    use super::super::links::Links;
    use super::super::machine;
    use super::super::plan::Plan;
    use super::*;

    #[test]
    fn steps_share_an_answer_only_where_each_would_get_it_by_itself() {
        let dir = tempfile::tempdir().unwrap();
        for folder in ["plain", "sdk/bin", "sdk/lib", "home/bin", "home/lib"] {
            fs::create_dir_all(dir.path().join(folder)).unwrap();
        }
        for program in ["sdk/bin/gen3.1", "home/bin/fancy"] {
            fs::write(dir.path().join(program), "").unwrap();
        }
        std::os::unix::fs::symlink("../sdk/bin/gen3.1", dir.path().join("plain/g")).unwrap();
        let path = ["plain", "home/bin"].map(|it| Place::Machine(dir.path().join(it)));
        let workspace = &Workspace::create(dir.path().join("0"), None).unwrap();
        let said = ["echo 1", "echo 2", "gen3", "gen3 other", "fancy", "uname", "cc native"];
        let said = said.map(|it| BTreeSet::from_iter(it.split(' ').map(str::to_owned)));
        let (cancel, inputs) = (&CancellationToken::new(), &Directory::default());
        let queries = said.each_ref().map(|words| {
            let (tools, linked, python, working_directory) = (&[][..], &[][..], None, "");
            ToolQuery {
                words,
                script: "",
                tools,
                path: &path,
                linked,
                python,
                java: None,
                workspace,
                inputs,
                working_directory,
                cancel,
            }
        });
        let plan = |query| Plan::new(query, &BTreeMap::new(), &mut Links::default()).unwrap();
        let answer =
            |query| (plan(query).binds, plan(query).path, machine::properties(query.words));
        for first in queries.iter().filter(|first| !plan(first).opened) {
            let asked = Asked::of(first, plan(first).listened_for);
            for next in &queries {
                let (one, other) = (first.words, next.words);
                assert_eq!(asked.answers(next), answer(first) == answer(next), "{one:?} {other:?}");
            }
        }
    }
}
