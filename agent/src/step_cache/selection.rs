//! Implements `cache.inputs` and `cache.outputs`.
//!
//! Files that match neither `inputs` nor `outputs` are *hidden*: they are moved out of the workspace
//! until the step has ended. Lookup and recording therefore need no special handling for them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;
use steading_cas::remove_tree;
use steading_cas::tree::{DEPTH_MAX, Patterns};

use super::Uncacheable;
use super::inspector::Inspector;
use super::job_files::{JobFiles, PERMISSIONS, Stat, below, join, split};
use super::manifest::{Change, Entry, Extent, Time};
use super::path_tree::{Difference, NodeId, PathTree};
use super::restore::restore;
use crate::util::paths::normalize;

/// The directory next to the workspace that holds the hidden entries.
const HIDDEN_DIR: &str = ".steading-hidden";

/// Maximum length of a chain of symlinks from an input to another part of the workspace.
const LINKS_MAX: usize = 8;

/// A workspace that is reduced to a step's inputs and outputs.
#[derive(Debug)]
pub(super) struct Selection {
    workspace: String,
    outputs: Patterns,
    /// The targets of the symlinks that `outputs` selects. Changes below them are kept too.
    output_targets: BTreeSet<String>,
    /// The original paths of the hidden entries.
    hidden: Vec<String>,
    /// The agent's directory for copies of the files whose changes will be undone.
    backups: PathBuf,
}

/// Decides which entries stay in the workspace. All paths are relative to the workspace.
struct Plan<'a> {
    inspector: &'a Inspector,
    lists: [&'a Patterns; 2],
    working_dir: &'a str,
    /// Paths that the step needs although no pattern selects them: directories on `PATH`, and the
    /// targets of visible symlinks.
    needed: BTreeSet<String>,
    output_targets: BTreeSet<String>,
    hidden: Vec<String>,
}

impl Selection {
    /// Hides the entries that the step has not declared.
    pub(super) fn hide(inspector: &Inspector, backups: PathBuf) -> Result<Self, Uncacheable> {
        let (files, places, request) = (&inspector.files, &inspector.places, &inspector.request);
        let outputs = request.spec.outputs.iter().map(|it| it.trim_start_matches('?'));
        let outputs = Patterns::declared(&Vec::from_iter(outputs))?;
        let working_dir = files.canonical(&request.command.cwd);
        let mut plan = Plan {
            inspector,
            lists: [&Patterns::declared(&request.spec.inputs)?, &outputs],
            working_dir: places.in_workspace(&working_dir).unwrap_or_default(),
            needed: programs_on_path(inspector)?,
            output_targets: BTreeSet::new(),
            hidden: Vec::new(),
        };
        for _ in 0..LINKS_MAX {
            let known = plan.needed.len();
            plan.hidden.clear();
            plan.visit("")?;
            if plan.needed.len() == known {
                break;
            }
        }

        let Plan { hidden: planned, output_targets, .. } = plan;
        let workspace = places.workspace.clone();
        let mut selection =
            Self { workspace, outputs, output_targets, hidden: Vec::new(), backups };
        let hide = || {
            fs::create_dir_all(&selection.backups)?;
            files.create_dir(&selection.hidden_dir(), 0o700)?;
            for path in planned.iter().map(|path| join(&places.workspace, path)) {
                let aside = join(&selection.hidden_dir(), &selection.hidden.len().to_string());
                in_parent(files, &path, || files.rename(&path, &aside))?;
                selection.hidden.push(path);
            }
            io::Result::Ok(())
        };
        if let Err(error) = { hide }() {
            selection.reveal(files)?;
            return Err(error.into());
        }
        Ok(selection)
    }

    /// Moves the hidden entries back, replacing anything that the step has left at their paths.
    pub(super) fn reveal(&self, files: &JobFiles) -> io::Result<()> {
        let mut revealed = Ok(());
        for (index, path) in self.hidden.iter().enumerate() {
            let aside = join(&self.hidden_dir(), &index.to_string());
            let reveal = || files.remove(path).and_then(|()| files.rename(&aside, path));
            revealed = revealed.and(match create_parents(files, path) {
                Ok(true) => in_parent(files, path, reveal),
                has_place => has_place.map(drop),
            });
        }
        // After an error, keep the hidden directory, which may hold the only copy of an entry.
        revealed?;
        files.remove(&self.hidden_dir()).and(remove_tree(&self.backups))
    }

    /// Whether a change to `path` is undone after the step.
    pub(super) fn discards(&self, path: &str, is_dir: bool) -> bool {
        let is_output = |path| {
            self.outputs.matches_as(path, !is_dir)
                || self.output_targets.iter().any(|it| below(it, path).is_some())
        };
        below(&self.workspace, path).is_some_and(|path| !path.is_empty() && !is_output(path))
    }

    /// Returns the path at which the agent keeps a backup of the original file for `node`.
    pub(super) fn backup(&self, node: NodeId) -> PathBuf {
        self.backups.join(node.to_string())
    }

    /// Undoes the changes that `outputs` does not select, and returns their paths.
    pub(super) fn undo(
        &self,
        files: &JobFiles,
        tree: &PathTree,
        differences: &[Difference],
    ) -> io::Result<Vec<String>> {
        let reverse = |Difference { path, node, before, is_attributes_only, .. }: &Difference| {
            let stat = before.stat();
            let entry = match (stat, &tree.nodes[*node].target) {
                (None, _) => Entry::Nothing,
                _ if *is_attributes_only => Entry::Same,
                (_, Some(target)) => Entry::Symlink(target.to_string()),
                (Some(stat), _) if stat.is_file() => {
                    Entry::File(Extent { blob: *node, size: stat.size, ..Extent::default() })
                }
                _ if before.is_dir() => Entry::Directory,
                _ => Entry::Special,
            };
            let time = stat.map_or(Time::Unchanged, |it| Time::Exact(it.modified));
            Change {
                path: path.clone(),
                entry,
                mode: stat.map_or(0, |it| it.mode),
                owner: None,
                time,
            }
        };
        let changes = Vec::from_iter(differences.iter().filter(|it| !it.is_kept).map(reverse));
        restore(files, &changes, |node| File::open(self.backup(node)))?;
        let undone = changes.into_iter().filter(|change| !change.is_directory_attributes());
        Ok(undone.map(|change| change.path).collect())
    }

    /// Returns the paths at or below hidden entries that the step looked for.
    pub(super) fn sought(&self, tree: &PathTree) -> Vec<String> {
        self.hidden.iter().flat_map(|path| tree.leaves(path)).collect()
    }

    /// Returns the patterns that match nothing in the workspace. Optional patterns and exclusions
    /// are skipped.
    pub(super) fn unmatched<'a>(&self, files: &JobFiles, patterns: &'a [String]) -> Vec<&'a str> {
        let is_unmatched = |pattern: &&String| {
            let patterns = Patterns::declared(&[pattern]);
            !pattern.starts_with(['?', '!']) && patterns.is_ok_and(|it| !self.finds(files, &it, ""))
        };
        patterns.iter().filter(is_unmatched).map(String::as_str).collect()
    }

    fn finds(&self, files: &JobFiles, patterns: &Patterns, dir: &str) -> bool {
        let entries = files.list(&join(&self.workspace, dir)).ok().flatten().unwrap_or_default();
        entries.into_iter().any(|(name, kind)| {
            let path = child(dir, &name);
            patterns.matches_as(&path, !kind.is_dir())
                || kind == FileType::Symlink && patterns.matches(&join(&path, "*"))
                || may_enter(&path, kind)
                    && patterns.may_descend(&path)
                    && self.finds(files, patterns, &path)
        })
    }

    fn hidden_dir(&self) -> String {
        join(split(&self.workspace).0, HIDDEN_DIR)
    }
}

impl Plan<'_> {
    /// Decides which entries of `dir` to hide, and returns whether any entry stays visible.
    fn visit(&mut self, dir: &str) -> io::Result<bool> {
        let (files, places) = (&self.inspector.files, &self.inspector.places);
        let mut any_stays = false;
        for (name, kind) in files.list(&join(&places.workspace, dir))?.unwrap_or_default() {
            let (path, planned) = (child(dir, &name), self.hidden.len());
            let prefix = format!("{path}/");
            let mut stays = self.is_selected(&path, kind.is_dir())
                || below(&path, self.working_dir).is_some()
                || self
                    .needed
                    .range(prefix.clone()..)
                    .next()
                    .is_some_and(|it| it.starts_with(&prefix))
                || self.may_lead_to_output(&path, kind);
            if may_enter(&path, kind) && (stays || self.lists[0].may_descend(&path)) {
                stays |= self.visit(&path)?;
            }
            if !stays {
                self.hidden.truncate(planned);
                self.hidden.push(path);
            } else if kind == FileType::Symlink {
                self.need_target(&path)?;
            }
            any_stays |= stays;
        }
        Ok(any_stays)
    }

    fn may_lead_to_output(&self, path: &str, kind: FileType) -> bool {
        let outputs = self.lists[1];
        match kind {
            FileType::Directory => outputs.may_descend(path),
            // For example, `dist/**` selects everything behind the symlink `dist`.
            FileType::Symlink => outputs.matches(&join(path, "*")),
            _ => false,
        }
    }

    fn need_target(&mut self, link: &str) -> io::Result<()> {
        let (files, places) = (&self.inspector.files, &self.inspector.places);
        let path = join(&places.workspace, link);
        let target = normalize(&Path::new(split(&path).0).join(files.read_link(&path)?));
        let target = places.in_workspace(target.to_str().unwrap_or_default());
        let Some(target) = target.filter(|it| !self.lists[1].matches(it)) else { return Ok(()) };
        if self.may_lead_to_output(link, FileType::Symlink) {
            self.output_targets.insert(target.to_owned());
        }
        if !self.is_selected(target, true) {
            self.needed.insert(target.to_owned());
        }
        Ok(())
    }

    fn is_selected(&self, path: &str, is_dir: bool) -> bool {
        let mut ends = path.match_indices('/').map(|(end, _)| end).chain([path.len()]);
        self.lists.iter().any(|patterns| patterns.matches_as(path, !is_dir))
            || !self.needed.is_empty() && ends.any(|end| self.needed.contains(&path[..end]))
    }
}

/// Returns the workspace paths that hold the programs on `PATH`, relative to the workspace.
fn programs_on_path(inspector: &Inspector) -> io::Result<BTreeSet<String>> {
    let (files, places, request) = (&inspector.files, &inspector.places, &inspector.request);
    let mut paths = BTreeSet::new();
    for dir in request.variable("PATH").unwrap_or_default().split(':') {
        let dir = files.canonical(&request.command.cwd.join(dir));
        // Keep the directory's parent, because programs often load libraries from a sibling
        // directory, as in a Python virtual environment.
        if let Some(path) = places.in_workspace(split(&dir).0).or(places.in_workspace(&dir)) {
            paths.insert(path.to_owned());
            continue;
        }
        // An earlier step may have linked a program in the workspace into another directory.
        let is_new = |it: &Stat| it.kind().is_dir() && it.changed >= request.history.job_start_ns();
        if !files.state(&dir).is_ok_and(|state| state.stat().is_some_and(is_new)) {
            continue;
        }
        let entries = files.list(&dir)?.unwrap_or_default();
        for (name, _) in entries.iter().filter(|(_, kind)| *kind == FileType::Symlink) {
            let target = files.canonical(Path::new(&join(&dir, name)));
            paths.extend(places.in_workspace(&target).map(str::to_owned));
        }
    }
    Ok(paths)
}

fn child(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { join(dir, name) }
}

fn may_enter(path: &str, kind: FileType) -> bool {
    kind.is_dir() && path.matches('/').count() < DEPTH_MAX
}

/// Runs `change` while the directory that contains `path` is writable, and then restores that
/// directory's mode and time.
fn in_parent(
    files: &JobFiles,
    path: &str,
    change: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let dir = split(path).0;
    let Some(stat) = files.state(dir)?.stat().copied() else { return change() };
    let is_unlocked = stat.mode & 0o300 != 0o300 && files.set_mode(dir, 0o700).is_ok();
    let changed = change();
    let _ = files.set_modified(dir, stat.modified);
    if is_unlocked {
        files.set_mode(dir, stat.mode & PERMISSIONS)?;
    }
    changed
}

/// Recreates any parent directories of a hidden entry that the step has removed. Returns false if
/// the step replaced a parent with a non-directory. The entry is then dropped, because an uncached
/// step would have deleted it too.
fn create_parents(files: &JobFiles, path: &str) -> io::Result<bool> {
    let dir = split(path).0;
    let state = files.state(dir)?;
    if state.stat().is_some() || !create_parents(files, dir)? {
        return Ok(state.is_dir());
    }
    files.create_dir(dir, 0o755).map(|()| true)
}
