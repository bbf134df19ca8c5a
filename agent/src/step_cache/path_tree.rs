//! The paths that a step has touched, each with its state from before the step.
//!
//! A path enters the tree before the first system call that names it runs, so `lstat` still returns
//! the original state. Every directory and symlink on the way to a path is in the tree too.

use std::collections::BTreeMap;
use std::io;

use rustix::fs::FileType;
use steading_cas::tree::DEPTH_MAX;

use super::digest_memo::Contents;
use super::inspector::Inspector;
use super::job_files::{State, join};
use super::trace::Usage;

/// Maximum number of paths that one step may touch.
const PATHS_MAX: usize = 2_000_000;

/// Maximum number of symlinks in one path, as in the kernel.
const LINKS_MAX: u32 = 40;

/// The directories whose contents come from the kernel. They are not recorded.
const KERNEL_DIRS: [&str; 3] = ["/proc", "/sys", "/dev/pts"];

pub(super) type NodeId = usize;
pub(super) const ROOT: NodeId = 0;

#[derive(Debug)]
pub(super) struct PathTree {
    pub(super) nodes: Vec<Node>,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) children: BTreeMap<Box<str>, NodeId>,
    pub(super) before: State,
    /// The original target of a symlink.
    pub(super) target: Option<Box<str>>,
    /// The hash of the original contents, if the file had to be hashed before the step could
    /// overwrite or remove it.
    pub(super) contents: Option<Box<Option<Contents>>>,
    /// The hash of the original entries of a listed directory.
    pub(super) listing: Option<Box<[u8; 32]>>,
    /// The original extended attributes, if the step has used them.
    pub(super) attributes: Option<Box<Option<blake3::Hash>>>,
    pub(super) usage: Usage,
    /// The step has requested the original entry's times by its path.
    pub(super) is_examined: bool,
    /// The path's absence before the step follows from the parent's record, so the path is not a
    /// separate input.
    pub(super) is_implied: bool,
    pub(super) is_ignored: bool,
    /// The step may have changed the entry in some way.
    pub(super) is_written: bool,
    /// The step may have changed or removed the original contents.
    pub(super) is_overwritten: bool,
    pub(super) has_new_times: bool,
    pub(super) has_new_attributes: bool,
    /// The step has read contents that it wrote itself, and those contents still have to be scanned
    /// for the names of per-run variables.
    pub(super) is_unscanned: bool,
    /// The step may have replaced this entry, and therefore everything below it.
    pub(super) is_replaced: bool,
    /// Every original entry of this directory has a node.
    pub(super) is_complete: bool,
}

/// A path that the step has changed.
#[derive(Debug)]
pub(super) struct Difference {
    pub(super) path: String,
    pub(super) node: NodeId,
    pub(super) before: State,
    pub(super) after: State,
    /// Only the mode, the owner or the times have changed.
    pub(super) is_attributes_only: bool,
    /// False if `outputs` does not select the change, so that it is undone.
    pub(super) is_kept: bool,
}

/// The result of resolving a path.
#[derive(Debug)]
pub(super) enum Resolved {
    Node(NodeId, String),
    /// A path in one of [`KERNEL_DIRS`], whose remaining components are not resolved.
    Kernel(String),
    /// The path has too many symlinks, so the kernel will fail the call with `ELOOP`.
    Loop,
}

impl PathTree {
    pub(super) fn new(inspector: &Inspector) -> io::Result<Self> {
        Ok(Self { nodes: vec![Node::new(inspector.files.state("/")?)] })
    }

    /// Resolves an absolute path as the kernel will, and adds each traversed component to the tree.
    pub(super) fn resolve(
        &mut self,
        inspector: &Inspector,
        original: &str,
        follows: bool,
    ) -> io::Result<Resolved> {
        let mut expanded;
        let (mut rest, mut links) = (original, 0);
        let mut path = String::with_capacity(original.len());
        // For each directory in `path`: its node, and whether it or an ancestor was replaced.
        let mut dirs = Vec::with_capacity(16);
        while !rest.is_empty() {
            let name;
            (name, rest) = rest.split_once('/').unwrap_or((rest, ""));
            if name == ".." {
                dirs.pop();
                path.truncate(path.rfind('/').unwrap_or(0));
            }
            if matches!(name, "" | "." | "..") {
                continue;
            }
            let parent_length = path.len();
            path.extend(["/", name]);
            if KERNEL_DIRS.contains(&path.as_str()) {
                return Ok(Resolved::Kernel(join(&path, rest)));
            }
            let (parent, in_replaced) = dirs.last().copied().unwrap_or((ROOT, false));
            let id = self.child(inspector, parent, name, &path)?;
            let is_replaced = in_replaced || self.nodes[id].is_replaced;
            let target = match is_replaced {
                _ if rest.is_empty() && !follows => None,
                false => self.nodes[id].target.as_deref().map(str::to_owned),
                true => current_target(inspector, &path)?,
            };
            let Some(target) = target else {
                dirs.push((id, is_replaced));
                continue;
            };
            links += 1;
            if links > LINKS_MAX {
                return Ok(Resolved::Loop);
            }
            path.truncate(parent_length);
            if target.starts_with('/') {
                dirs.clear();
                path.clear();
            }
            expanded = [&target, "/", rest].concat();
            rest = &expanded;
        }
        Ok(match dirs.last() {
            Some((id, _)) => Resolved::Node(*id, path),
            None => Resolved::Node(ROOT, "/".to_owned()),
        })
    }

    /// Returns the node of the entry `name` in `parent`, whose full path is `path`.
    pub(super) fn child(
        &mut self,
        inspector: &Inspector,
        parent: NodeId,
        name: &str,
        path: &str,
    ) -> io::Result<NodeId> {
        let dir = &self.nodes[parent];
        if let Some(id) = dir.children.get(name) {
            return Ok(*id);
        }
        if self.nodes.len() >= PATHS_MAX {
            return Err(io::Error::other(format!("the step used more than {PATHS_MAX} paths")));
        }
        if path.matches('/').count() > DEPTH_MAX {
            let message = format!("the step used a path with more than {DEPTH_MAX} components");
            return Err(io::Error::other(message));
        }
        let is_implied = dir.is_complete || !dir.before.is_dir();
        let before = if is_implied { State::Absent } else { inspector.files.state(path)? };
        let is_link = before.kind() == Some(FileType::Symlink);
        let node = Node {
            target: is_link.then(|| inspector.files.read_link(path)).transpose()?.map(Box::from),
            is_implied,
            is_ignored: dir.is_ignored || inspector.places.is_ignored(path),
            ..Node::new(before)
        };
        let id = self.nodes.len();
        self.nodes.push(node);
        self.nodes[parent].children.insert(name.into(), id);
        Ok(id)
    }

    /// Returns the entries that a directory had before the step, in order.
    pub(super) fn original_entries(
        &self,
        inspector: &Inspector,
        id: NodeId,
        path: &str,
    ) -> io::Result<Vec<(String, FileType)>> {
        let dir = &self.nodes[id];
        let current = if dir.is_complete { None } else { inspector.files.list(path)? };
        let mut entries = current.unwrap_or_default();
        entries.retain(|(name, _)| !dir.children.contains_key(name.as_str()));
        for (name, child) in &dir.children {
            entries.extend(self.nodes[*child].before.kind().map(|kind| (name.to_string(), kind)));
        }
        entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Ok(entries)
    }

    /// Returns a copy of the names and IDs of a node's children, so that the caller can modify the
    /// tree while iterating.
    pub(super) fn children(&self, id: NodeId) -> Vec<(Box<str>, NodeId)> {
        self.nodes[id].children.iter().map(|(name, id)| (name.clone(), *id)).collect()
    }

    /// Returns the paths without children at or below `path`.
    pub(super) fn leaves(&self, path: &str) -> Vec<String> {
        let mut names = path.split('/').skip(1);
        let top = names.try_fold(ROOT, |id, name| self.nodes[id].children.get(name).copied());
        let mut pending = Vec::from_iter(top.map(|id| (id, path.to_owned())));
        let mut leaves = Vec::new();
        while let Some((id, path)) = pending.pop() {
            let children = &self.nodes[id].children;
            pending.extend(children.iter().rev().map(|(name, id)| (*id, join(&path, name))));
            leaves.extend(children.is_empty().then_some(path));
        }
        leaves
    }
}

impl Node {
    fn new(before: State) -> Self {
        Self {
            children: BTreeMap::new(),
            before,
            target: None,
            contents: None,
            listing: None,
            attributes: None,
            usage: Usage::LookUp,
            is_examined: false,
            has_new_times: false,
            has_new_attributes: false,
            is_unscanned: false,
            is_implied: false,
            is_ignored: false,
            is_written: false,
            is_overwritten: false,
            is_replaced: false,
            is_complete: false,
        }
    }
}

fn current_target(inspector: &Inspector, path: &str) -> io::Result<Option<String>> {
    let is_link = inspector.files.state(path)?.kind() == Some(FileType::Symlink);
    // Another process of the step may remove the symlink between these two calls.
    Ok(is_link.then(|| inspector.files.read_link(path).ok()).flatten())
}
