//! Compares each recorded path's state before and after the step. The comparison yields the step's
//! inputs and actual changes, and detects changes made by processes outside the step.

use std::collections::HashMap;
use std::io;

use rustix::fs::FileType;
use steading_cas::HoleSkippingReader;

use super::digest_memo::Contents;
use super::in_parallel;
use super::inspector::Inspector;
use super::job_files::{Stat, State, changed_meanwhile, join, printable};
use super::path_tree::{Difference, Node, NodeId, PathTree, ROOT};
use super::selection::Selection;
use super::trace::{Observed, Usage, UsedPath};

/// Maximum number of inputs that are hashed together. The results of a batch are copied twice while
/// they are collected, so a single large batch would triple their memory.
const BATCH_INPUTS_MAX: usize = 8192;

/// The result of the comparison. All lists have parents before their children.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    pub(super) differences: Vec<Difference>,
    /// Paths that the step created and then removed. These paths often have random names, so they
    /// are left out of the path set. A hit checks separately that they are absent.
    pub(super) temporary: Vec<String>,
    /// The unchanged input files that have several hard links, by device and inode.
    pub(super) link_sources: HashMap<(u64, u64), String>,
    /// The first path that a process outside the step has changed.
    pub(super) interference: Option<String>,
    /// The first path whose extended attributes the step has changed.
    pub(super) new_attributes: Option<String>,
    /// The files that the step wrote and then read, and that still have to be scanned for the names
    /// of per-run variables.
    pub(super) unscanned: Vec<String>,
    /// The paths that the step depends on, with their nodes and their current state.
    inputs: Vec<(String, NodeId, State)>,
}

/// Whether any changes at or below a path are kept, and whether any are undone.
#[derive(Clone, Copy, Debug, Default)]
struct Activity {
    has_kept: bool,
    has_undone: bool,
}

struct Walk<'a> {
    inspector: &'a Inspector,
    selection: Option<&'a Selection>,
    tree: &'a mut PathTree,
    comparison: Comparison,
}

impl Comparison {
    pub(super) fn of(
        inspector: &Inspector,
        selection: Option<&Selection>,
        tree: &mut PathTree,
    ) -> io::Result<Self> {
        let mut walk = Walk { inspector, selection, tree, comparison: Self::default() };
        walk.visit(ROOT, "/", inspector.files.state("/")?, false)?;
        Ok(walk.comparison)
    }

    /// Whether the step has read a file in the workspace.
    pub(super) fn reads_workspace(&self, inspector: &Inspector, tree: &PathTree) -> bool {
        let mut read = self.inputs.iter().filter(|(_, id, _)| tree.nodes[*id].usage == Usage::Read);
        read.any(|(path, ..)| inspector.places.in_workspace(path).is_some())
    }

    /// Returns the paths that the step depends on, with their state from before the step.
    pub(super) fn inputs(
        &self,
        inspector: &Inspector,
        tree: &PathTree,
    ) -> io::Result<(Vec<UsedPath>, Vec<Observed>)> {
        let input = |(path, id, now): &(String, NodeId, State)| {
            let node = &tree.nodes[*id];
            let contents = match &node.contents {
                Some(contents) => **contents,
                None if node.usage == Usage::Read => original_contents(inspector, node, path, now)?,
                None => None,
            };
            let listing = node.listing.as_deref().copied();
            let used = UsedPath {
                path: path.clone(),
                usage: node.usage,
                is_examined: node.is_examined,
                is_listed: listing.is_some(),
                is_written: node.is_written && node.usage != Usage::LookUp,
                uses_attributes: node.attributes.is_some(),
            };
            let target = node.target.as_deref().map(str::to_owned);
            let attributes = node.attributes.as_deref().copied().flatten();
            Ok((used, Observed { state: node.before, target, contents, listing, attributes }))
        };
        let count = self.inputs.len();
        let mut inputs = (Vec::with_capacity(count), Vec::with_capacity(count));
        for batch in self.inputs.chunks(BATCH_INPUTS_MAX) {
            inputs.extend(in_parallel(batch, input)?);
        }
        Ok(inputs)
    }
}

impl Walk<'_> {
    /// Compares `path` and its descendants. `in_replaced` is true if the step may have replaced an
    /// ancestor of `path`, for example by renaming another directory to it.
    fn visit(
        &mut self,
        id: NodeId,
        path: &str,
        after: State,
        in_replaced: bool,
    ) -> io::Result<Activity> {
        let node = &self.tree.nodes[id];
        let before = node.before;
        let is_written = node.is_written || in_replaced;
        let is_replaced = in_replaced || node.is_replaced && (node.is_complete || !before.is_dir());
        if !self.is_undisturbed(id, path, &after, is_written)? {
            self.comparison.interference.get_or_insert_with(|| path.to_owned());
        }
        self.comparison.unscanned.extend(node.is_unscanned.then(|| path.to_owned()));
        if node.has_new_attributes || is_replaced && after.stat().is_some() {
            let original =
                node.attributes.as_deref().copied().flatten().filter(|_| !node.is_overwritten);
            if self.inspector.files.extended_attributes(path) != original {
                self.comparison.new_attributes.get_or_insert_with(|| path.to_owned());
            }
        }
        if is_written && before == State::Absent && after == State::Absent && !node.is_implied {
            self.comparison.temporary.push(path.to_owned());
        } else if !node.is_implied {
            self.comparison.inputs.push((path.to_owned(), id, after));
        }
        let difference = self.note_difference(id, path, after, is_written);

        if is_replaced && after.is_dir() {
            let entries = self.inspector.files.list(path)?.ok_or_else(|| unreadable(path))?;
            for (name, _) in entries {
                self.tree.child(self.inspector, id, &name, &join(path, &name))?;
            }
        }
        let mut below = Activity::default();
        let mut children = self.tree.children(id);
        children.retain(|(_, child)| !self.tree.nodes[*child].is_ignored);
        let states = match after.is_dir() && !children.is_empty() {
            true => self.inspector.files.states(path, children.iter().map(|it| &*it.0))?,
            false => vec![State::Absent; children.len()],
        };
        for ((name, child), after) in children.into_iter().zip(states) {
            let activity = self.visit(child, &join(path, &name), after, is_replaced)?;
            below.has_kept |= activity.has_kept;
            below.has_undone |= activity.has_undone;
        }

        let Some(index) = difference else { return Ok(below) };
        let is_dir = before.is_dir() || after.is_dir();
        let is_selected = self.selection.is_none_or(|it| !it.discards(path, is_dir));
        // Keep a new directory if any change inside it is kept. Undo the removal of a directory if
        // any change inside it is undone.
        let is_kept = match after.is_dir() {
            true => is_selected || below.has_kept,
            false => is_selected && !below.has_undone,
        };
        self.comparison.differences[index].is_kept = is_kept;
        Ok(Activity {
            has_kept: below.has_kept || is_kept,
            has_undone: below.has_undone || !is_kept,
        })
    }

    /// Whether the path's current state is explained by what the step did.
    fn is_undisturbed(
        &self,
        id: NodeId,
        path: &str,
        after: &State,
        is_written: bool,
    ) -> io::Result<bool> {
        let node = &self.tree.nodes[id];
        if let Some(listing) = node.listing.as_deref().filter(|_| !node.is_complete)
            && after.is_dir()
        {
            let entries = self.tree.original_entries(self.inspector, id, path)?;
            if self.inspector.listing(path, &entries) != *listing {
                return Ok(false);
            }
        }
        Ok(match (&node.before, after) {
            (State::Denied, State::Denied) => true,
            (State::Denied, _) | (_, State::Denied) => false,
            _ if is_written => true,
            (State::Present(before), State::Present(after)) => {
                // Creating or removing a hard link changes the file's ctime but not its contents.
                let has_other_names = before.has_other_names || after.has_other_names;
                let is_same = after.has_contents_of(before)
                    && (after.changed == before.changed || has_other_names);
                let is_input =
                    before.is_file() && node.usage >= Usage::Stat || node.target.is_some();
                after.mode == before.mode && (is_same || !is_input)
            }
            (before, after) => before == after,
        })
    }

    /// Adds a difference if the step has changed the path, and returns its index.
    fn note_difference(
        &mut self,
        id: NodeId,
        path: &str,
        after: State,
        is_written: bool,
    ) -> Option<usize> {
        let node = &self.tree.nodes[id];
        let (is_changed, is_attributes_only) = match (&node.before, &after) {
            (State::Present(old), State::Present(new)) if old.kind().is_dir() && after.is_dir() => {
                let mut children = node.children.values().map(|child| &self.tree.nodes[*child]);
                let is_used = is_written || children.any(|child| child.is_written);
                (is_used && old != new, true)
            }
            (State::Present(old), State::Present(new)) => {
                // Writing to a terminal updates the device's mtime, which is not an output.
                let is_device = new.kind() == FileType::CharacterDevice && old.mode == new.mode;
                let is_written = is_written && !is_device;
                let modified = if node.has_new_times { old.modified } else { new.modified };
                let is_intact = old == new
                    || Stat { modified, ..*new }.has_contents_of(old) && !node.is_overwritten;
                if is_intact && new.has_other_names && node.usage == Usage::Read {
                    self.comparison.link_sources.insert((new.device, new.inode), path.to_owned());
                }
                (is_written && old != new, is_intact)
            }
            (before, after) => (is_written && before != after, false),
        };
        let (differences, before) = (&mut self.comparison.differences, node.before);
        is_changed.then(|| {
            let path = path.to_owned();
            differences.push(Difference {
                path,
                node: id,
                before,
                after,
                is_attributes_only,
                is_kept: true,
            });
            differences.len() - 1
        })
    }
}

/// Hashes a file that the step has read. `now` is the file's current state.
///
/// # Errors
///
/// Fails if the file no longer has its original contents, or contains one of the job's secrets.
pub(super) fn original_contents(
    inspector: &Inspector,
    node: &Node,
    path: &str,
    now: &State,
) -> io::Result<Option<Contents>> {
    let stats = node.before.stat().zip(now.stat()).filter(|(old, new)| new.has_contents_of(old));
    let Some((before, now)) = stats else { return Err(changed_meanwhile(path)) };
    let request = &inspector.request;
    let scanner = request.secrets.search();
    let may_hold_secret =
        before.changed >= request.history.job_start_ns() || inspector.places.belongs_to_job(path);
    if may_hold_secret
        && !scanner.has_no_secrets()
        && let Some((file, _)) = inspector.files.open(path)?
        && scanner.finds_in_file(HoleSkippingReader::new(file))?
    {
        let path = inspector.places.display(path);
        return Err(io::Error::other(format!("the step read {path}, which contains a secret")));
    }
    inspector.contents(path, now)
}

pub(super) fn unreadable(path: &str) -> io::Error {
    let path = printable(path);
    io::Error::other(format!("the job's user has no permission to read the output `{path}`"))
}
