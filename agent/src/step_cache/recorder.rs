//! Records what a step's processes depend on and what they may change.
//!
//! The recorder sees each access before it happens, and does not learn whether it succeeded. It
//! therefore only marks paths as possibly written; [`super::comparison`] finds the real changes
//! after the step. Files are hashed after the step too, unless the step is about to destroy them.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use nix::libc::{ECONNREFUSED, ENETUNREACH};
use rustix::fs::FileType;
use steading_cas::fs::name_encoding::to_tree_name;
use steading_cas::fs::sparse_files;
use steading_observe::{Access, Address, Existing, Location, Observer, Operation, Verdict};
use tokio_util::sync::CancellationToken;

use super::Uncacheable;
use super::comparison::original_contents;
use super::contacts::{Contacts, Endpoint, Peer};
use super::inspector::Inspector;
use super::interpreter::interpreter;
use super::job_files::{Stat, State, join};
use super::path_tree::{NodeId, PathTree, Resolved};
use super::selection::Selection;
use super::trace::Usage;

/// Maximum length of a chain of interpreters, as in the kernel.
const INTERPRETERS_MAX: usize = 6;

/// The record of one execution.
pub(super) struct Recorder {
    inspector: Arc<Inspector>,
    selection: Option<Arc<Selection>>,
    contacts: Contacts,
    /// The programs that existed before the step and whose interpreters are already recorded.
    executed: BTreeSet<NodeId>,
    pub(super) tree: PathTree,
    /// The local endpoints at which the step found no server.
    pub(super) closed: BTreeSet<Endpoint>,
    /// Whether the step would have noticed or affected the job's other processes.
    pub(super) sees_processes: bool,
    /// Whether the step has slept, presumably to wait for something.
    pub(super) has_slept: bool,
    /// Whether the step has contacted an outside host.
    pub(super) is_online: bool,
    /// A bit mask of the per-run variables named in files that the step wrote and then read.
    pub(super) mentions: u64,
    /// True if the record is incomplete, for example after a mount, so the step's paths may refer
    /// to other files than the agent sees. Resolving them could even deadlock, if the step itself
    /// serves the file system.
    is_lost: bool,
    /// Whether the record has all of the step's inputs, except the responses of outside hosts.
    pub(super) is_complete: bool,
    /// The first reason not to store the result.
    pub(super) problem: Option<Uncacheable>,
    /// Cancelled as soon as there is a problem.
    has_problem: CancellationToken,
}

impl Observer for Recorder {
    fn observe(&mut self, thread: u32, access: Access<'_>) -> Verdict {
        // Once the record is incomplete, accesses matter only for undoing writes outside `outputs`
        // and for enforcing `network: false`.
        let is_contact = matches!(access, Access::Contact(_));
        let is_needed = self.is_complete
            || self.selection.is_some() && !self.is_lost
            || self.inspector.request.spec.blocks_network && is_contact;
        match is_needed.then(|| self.record(thread, access)) {
            Some(Ok(verdict)) => return verdict,
            Some(Err(error)) => self.refuse(error.into()),
            None => (),
        }
        Verdict::Allow
    }

    fn missed(&mut self, reason: &str) {
        self.is_lost = true;
        self.refuse(Uncacheable(reason.to_owned()));
    }
}

impl Recorder {
    pub(super) fn new(
        inspector: Arc<Inspector>,
        selection: Option<Arc<Selection>>,
        has_problem: CancellationToken,
    ) -> io::Result<Self> {
        let mut tree = PathTree::new(&inspector)?;
        let working_dir = to_tree_name(inspector.request.command.cwd.as_os_str().as_bytes());
        tree.resolve(&inspector, &working_dir, true)?;
        Ok(Self {
            contacts: Contacts::new(inspector.request.sockets.clone()),
            is_complete: inspector.variables.secret.is_none(),
            problem: inspector.variables.secret.clone(),
            inspector,
            selection,
            executed: BTreeSet::new(),
            tree,
            closed: BTreeSet::new(),
            sees_processes: false,
            has_slept: false,
            is_online: false,
            mentions: 0,
            is_lost: false,
            has_problem,
        })
    }

    /// Marks the step as uncacheable and the record as incomplete.
    pub(super) fn refuse(&mut self, reason: Uncacheable) {
        self.is_complete = false;
        self.note_problem(reason);
    }

    fn note_problem(&mut self, reason: Uncacheable) {
        self.problem.get_or_insert(reason);
        self.has_problem.cancel();
    }

    fn record(&mut self, thread: u32, access: Access<'_>) -> io::Result<Verdict> {
        match access {
            Access::File(location, operation) => self.use_file(thread, location, operation, 0)?,
            Access::Rename { from, to, existing } => self.rename(thread, from, to, existing)?,
            Access::Link { from, to } => {
                if let Some((id, path)) = self.resolve(thread, from, false)? {
                    self.depend(id, &path, Usage::Read)?;
                    self.tree.nodes[id].is_written = true;
                }
                // A hard link to a symlink is itself a symlink, so assume that one is created.
                self.use_file(thread, to, Operation::CreateSymlink, 0)?;
            }
            Access::Serve { socket } => {
                self.contacts.serve(socket);
                self.sees_processes = true;
            }
            Access::Contact(address) => return self.contact(thread, &address),
            Access::OtherProcess => self.sees_processes = true,
            Access::Sleep => self.has_slept = true,
        }
        Ok(Verdict::Allow)
    }

    /// Records a file access. `depth` is the position in a chain of interpreters, and is 0 for a
    /// path that the step named itself.
    fn use_file(
        &mut self,
        thread: u32,
        location: Location<'_>,
        operation: Operation,
        depth: usize,
    ) -> io::Result<()> {
        let writes = matches!(operation, Operation::Write { .. });
        let Some((id, path)) = self.resolve(thread, location, writes)? else { return Ok(()) };
        let node = &self.tree.nodes[id];
        let is_channel = matches!(node.before.kind(), Some(FileType::Fifo | FileType::BlockDevice));
        if is_channel && (writes || operation == Operation::Read) && !node.is_ignored {
            let path = self.inspector.places.display(&path);
            self.refuse(Uncacheable(format!(
                "the step opened {path}, which is a named pipe or block device"
            )));
        }
        match operation {
            Operation::LookUp => (),
            Operation::Stat => {
                self.depend(id, &path, Usage::Stat)?;
                let node = &mut self.tree.nodes[id];
                node.is_examined |= node.usage >= Usage::Stat;
            }
            Operation::Read => self.read(id, &path)?,
            Operation::Execute => {
                self.read(id, &path)?;
                if depth < INTERPRETERS_MAX {
                    self.use_interpreter(thread, id, &path, depth)?;
                }
            }
            Operation::List => self.list(id, &path)?,
            Operation::Write { keeps_contents } => self.write(id, &path, keeps_contents)?,
            Operation::SetTimes => {
                // Hash the file now. Once its mtime has been set, the mtime no longer shows whether
                // the contents have changed.
                self.depend(id, &path, Usage::Read)?;
                self.save_contents(id, &path)?;
                let node = &mut self.tree.nodes[id];
                (node.is_written, node.has_new_times) = (true, true);
            }
            Operation::ReadExtendedAttributes | Operation::SetExtendedAttributes => {
                let (files, node) = (&self.inspector.files, &mut self.tree.nodes[id]);
                if node.before.stat().is_some() {
                    node.attributes
                        .get_or_insert_with(|| Box::new(files.extended_attributes(&path)));
                }
                let sets = operation == Operation::SetExtendedAttributes;
                node.is_written |= sets;
                node.has_new_attributes |= sets;
            }
            Operation::SetAttributes | Operation::Create => self.tree.nodes[id].is_written = true,
            Operation::CreateSymlink => {
                let node = &mut self.tree.nodes[id];
                (node.is_written, node.is_replaced) = (true, true);
            }
            Operation::Remove => self.remove(id, &path, false)?,
        }
        Ok(())
    }

    /// Resolves a path to its node. Returns `None` for a path that is not recorded.
    fn resolve(
        &mut self,
        thread: u32,
        Location { path, follows }: Location<'_>,
        writes: bool,
    ) -> io::Result<Option<(NodeId, String)>> {
        let path = to_tree_name(path.as_os_str().as_bytes());
        let path = match self.tree.resolve(&self.inspector, &path, follows)? {
            Resolved::Node(id, path) => return Ok(Some((id, path))),
            Resolved::Kernel(path) => path,
            Resolved::Loop => return Ok(None),
        };
        let names = Vec::from_iter(path.split('/').filter(|name| !matches!(*name, "" | ".")));
        let (process, rest) = match names[..] {
            ["sys", ..] | ["proc", "sys", ..] if writes => {
                return Err(io::Error::other(format!("the step wrote to `{path}`")));
            }
            ["proc", "self" | "thread-self", ref rest @ ..] => (format!("/proc/{thread}"), rest),
            ["proc", number, ref rest @ ..] if number.parse::<u32>().is_ok() => {
                self.sees_processes = true;
                let process = format!("/proc/{thread}/root/proc/{number}");
                // The agent must not follow links that the step itself may not follow.
                if !fs::metadata(&process).is_ok_and(|it| it.uid() == self.inspector.files.user.0) {
                    return Ok(None);
                }
                (process, rest)
            }
            _ => return Ok(None),
        };
        // These `/proc` entries are symlinks to ordinary files, which must be recorded.
        let (link, rest) = match rest {
            ["fd", _, ..] => rest.split_at(2),
            ["cwd" | "root" | "exe", ..] => rest.split_at(1),
            _ => return Ok(None),
        };
        let target = fs::read_link(join(&process, &link.join("/"))).unwrap_or_default();
        let is_file = target.is_absolute()
            && !target.starts_with("/proc")
            && !target.as_os_str().as_bytes().ends_with(b" (deleted)");
        if !is_file || rest.is_empty() && !follows {
            return Ok(None);
        }
        let path = rest.iter().fold(target, |path, name| path.join(name));
        self.resolve(thread, Location { path: &path, follows }, writes)
    }

    fn read(&mut self, id: NodeId, path: &str) -> io::Result<()> {
        self.depend(id, path, Usage::Read)?;
        let node = &mut self.tree.nodes[id];
        node.is_unscanned |= !node.is_ignored && (node.is_written || node.is_implied);
        Ok(())
    }

    fn write(&mut self, id: NodeId, path: &str, keeps_contents: bool) -> io::Result<()> {
        match keeps_contents {
            true => self.depend(id, path, Usage::Read)?,
            false => self.scan(id, path),
        }
        let node = &self.tree.nodes[id];
        let is_file = node.before.stat().is_some_and(Stat::is_file) && !node.is_ignored;
        if is_file && let Some(stat) = self.original_stat(id, path)? {
            // A hit replaces the file instead of writing in place. Another process that has the
            // file open would not see the new contents, so other processes affect the result.
            self.sees_processes = true;
            if stat.has_other_names {
                let path = self.inspector.places.display(path);
                self.refuse(Uncacheable(format!(
                    "the step wrote to {path}, which has other hard links"
                )));
            }
        }
        self.overwrite(id, path)
    }

    fn rename(
        &mut self,
        thread: u32,
        from: Location<'_>,
        to: Location<'_>,
        existing: Existing,
    ) -> io::Result<()> {
        let (source, destination) =
            (self.resolve(thread, from, true)?, self.resolve(thread, to, true)?);
        let Some(((source, from), (destination, to))) = source.zip(destination) else {
            return Ok(());
        };
        // `mv file dir` first tries to rename the file to the directory's own path. Skip renames
        // that are certain to fail, because the whole destination would otherwise count as an
        // output.
        let files = &self.inspector.files;
        let must_fail = match existing {
            Existing::Fail => files.state(&to)? != State::Absent,
            Existing::Replace => {
                self.tree.nodes[destination].before.is_dir()
                    && files.state(&to)?.is_dir()
                    && !files.state(&from)?.is_dir()
            }
            Existing::Exchange => false,
        };
        if must_fail {
            return Ok(());
        }
        self.move_away(source, &from)?;
        match existing {
            Existing::Exchange => self.move_away(destination, &to),
            Existing::Replace | Existing::Fail => self.remove(destination, &to, true),
        }
    }

    /// Looks for the names of variables in a file that the step wrote and then read.
    fn scan(&mut self, id: NodeId, path: &str) {
        if std::mem::take(&mut self.tree.nodes[id].is_unscanned) {
            self.mentions |= self.inspector.mentions(path);
        }
    }

    /// Records that the step depends on an entry, unless the step itself has produced the entry.
    fn depend(&mut self, id: NodeId, path: &str, usage: Usage) -> io::Result<()> {
        let node = &self.tree.nodes[id];
        let Some(before) = node.before.stat().filter(|_| !node.is_ignored) else { return Ok(()) };
        let usage = if before.is_file() { usage } else { Usage::Stat };
        if node.usage >= usage {
            return Ok(());
        }
        let is_at_risk = node.is_overwritten && before.is_file();
        if is_at_risk && self.original_stat(id, path)?.is_none() {
            return Ok(());
        }
        self.tree.nodes[id].usage = usage;
        if is_at_risk { self.save_contents(id, path) } else { Ok(()) }
    }

    /// Records that the step may destroy an entry's contents.
    fn overwrite(&mut self, id: NodeId, path: &str) -> io::Result<()> {
        let node = &mut self.tree.nodes[id];
        let is_first = !std::mem::replace(&mut node.is_overwritten, true);
        node.is_written = true;
        if !is_first || node.is_ignored || node.before.kind() != Some(FileType::RegularFile) {
            return Ok(());
        }
        if let Some(selection) = &self.selection
            && selection.discards(path, false)
            && let Some((mut file, _)) = self.inspector.files.open(path)?
        {
            sparse_files::copy(&mut file, &mut File::create(selection.backup(id))?)?;
        }
        self.save_contents(id, path)
    }

    /// Hashes a file that the step has read, while its original contents still exist.
    fn save_contents(&mut self, id: NodeId, path: &str) -> io::Result<()> {
        let node = &self.tree.nodes[id];
        if node.usage == Usage::Read && node.contents.is_none() {
            let now = self.inspector.files.state(path)?;
            let contents = original_contents(&self.inspector, node, path, &now)?;
            self.tree.nodes[id].contents = Some(Box::new(contents));
        }
        Ok(())
    }

    /// Returns the file's current attributes if it still has its original contents.
    fn original_stat(&self, id: NodeId, path: &str) -> io::Result<Option<Stat>> {
        let (before, now) = (self.tree.nodes[id].before, self.inspector.files.state(path)?);
        Ok(now
            .stat()
            .copied()
            .filter(|now| before.stat().is_some_and(|it| now.has_contents_of(it))))
    }

    fn list(&mut self, id: NodeId, path: &str) -> io::Result<()> {
        let node = &self.tree.nodes[id];
        if node.before.is_dir() && node.listing.is_none() && !node.is_ignored {
            let entries = self.tree.original_entries(&self.inspector, id, path)?;
            self.tree.nodes[id].listing = Some(Box::new(self.inspector.listing(path, &entries)));
        }
        Ok(())
    }

    /// Records that the step may remove an entry. With `replaces`, another entry takes its place.
    fn remove(&mut self, id: NodeId, path: &str, replaces: bool) -> io::Result<()> {
        self.scan(id, path);
        self.overwrite(id, path)?;
        let node = &mut self.tree.nodes[id];
        node.is_replaced |= replaces || node.target.is_some();
        if node.before.is_dir() && !node.is_complete && !node.is_ignored {
            // The call succeeds only if the directory is empty, so the step depends on its entries.
            self.list(id, path)?;
            for (name, _) in self.tree.original_entries(&self.inspector, id, path)? {
                self.tree.child(&self.inspector, id, &name, &join(path, &name))?;
            }
            self.tree.nodes[id].is_complete = true;
        }
        Ok(())
    }

    /// Records that the step may rename an entry. The step could then read the entry and its
    /// descendants under the new name, so all of them count as read.
    fn move_away(&mut self, id: NodeId, path: &str) -> io::Result<()> {
        self.depend(id, path, Usage::Read)?;
        self.remove(id, path, true)?;
        for (name, child) in self.tree.children(id) {
            self.move_away(child, &join(path, &name))?;
        }
        Ok(())
    }

    /// Records the interpreter or dynamic loader that the kernel opens for a program.
    fn use_interpreter(
        &mut self,
        thread: u32,
        id: NodeId,
        path: &str,
        depth: usize,
    ) -> io::Result<()> {
        let node = &self.tree.nodes[id];
        if node.before.stat().is_some() && !node.is_overwritten && !self.executed.insert(id) {
            return Ok(());
        }
        let Ok(Some((file, _))) = self.inspector.files.open(path) else { return Ok(()) };
        let Some(mut path) = interpreter(&file) else { return Ok(()) };
        if path.is_relative() {
            path = Path::new("/proc/self/cwd").join(path);
        }
        let location = Location { path: &path, follows: true };
        self.use_file(thread, location, Operation::Execute, depth + 1)
    }

    fn contact(&mut self, thread: u32, address: &Address<'_>) -> io::Result<Verdict> {
        let peer = match address {
            Address::Path(_) if self.is_lost => Peer::Own,
            Address::Path(location) => match self.resolve(thread, *location, false)? {
                Some((id, path)) if self.is_foreign_socket(id) => {
                    Peer::Local(format!("the socket {}", self.inspector.places.display(&path)))
                }
                _ => Peer::Own,
            },
            address => self.contacts.classify(address),
        };
        let spec = &self.inspector.request.spec;
        match peer {
            Peer::Own => (),
            Peer::Closed(endpoint) => drop(self.closed.insert(endpoint)),
            Peer::Remote(_) if spec.blocks_network => return Ok(Verdict::Deny(ENETUNREACH)),
            Peer::Local(_) if spec.blocks_network => return Ok(Verdict::Deny(ECONNREFUSED)),
            Peer::Remote(_) if spec.network_max_age_s.is_some() => self.is_online = true,
            // Keep recording. Later steps need this step's inputs to check its order of writes.
 Peer::Remote(host) => self.note_problem(Uncacheable(format!(
                "the step contacted {host}; set `network: true` under `cache` to store its result anyway"
            ))),
            Peer::Local(server) => self.refuse(Uncacheable(format!(
                "the step contacted {server}, which is not one of its own processes"
            ))),
        }
        Ok(Verdict::Allow)
    }

    fn is_foreign_socket(&self, id: NodeId) -> bool {
        let node = &self.tree.nodes[id];
        node.before.kind() == Some(FileType::Socket) && !node.is_overwritten && !node.is_ignored
    }
}
