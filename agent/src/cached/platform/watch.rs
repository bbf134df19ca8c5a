//! Watches tool directories with inotify, so that they need not be walked for every step.
//!
//! inotify misses writes through a memory map or another hard link, and changes on network file
//! systems, so the agent assumes for at most ten seconds that no event means no change. In that
//! time, a tool changed through a new hard link can produce a result under the old key. Walking the
//! directories after every cache miss would be too slow. inotify also misses changes to symlinks on
//! the way to a directory, so the agent resolves those symlinks every time.

use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, InotifyEvent, WatchDescriptor};
use parking_lot::RwLock;

use crate::sandbox::mounts::Changes;

/// Bytecode that Python keeps beside a module, by whose time and size it is chosen. It
/// is written at the first import, and then changes no tool.
pub(super) const BYTECODE: &str = "__pycache__";

/// How often a step asks for a watch of which the machine has none left, and the pause between.
const TRIES_MAX: usize = 40;
const PAUSE: Duration = Duration::from_millis(50);

/// A watch that a step needs. Where another agent of the machine has just taken the last, it is about to give all of
/// its own back. Blocks.
#[expect(
    clippy::disallowed_methods,
    reason = "the kernel does not tell when there are watches again"
)]
pub(in crate::cached) fn insist(
    events: &Inotify,
    path: &Path,
    flags: AddWatchFlags,
) -> nix::Result<WatchDescriptor> {
    for _ in 1..TRIES_MAX {
        match events.add_watch(path, flags) {
            Err(Errno::ENOSPC) => std::thread::sleep(PAUSE),
            added => return added,
        }
    }
    events.add_watch(path, flags)
}

#[derive(Debug)]
pub(super) struct Watch {
    /// None where the kernel gives no more of them, or some folder cannot be watched (`max_user_watches`): then the
    /// others are of no use, and steps and other agents need them.
    events: RwLock<Option<Inotify>>,
    /// A mount over a folder is no event in it.
    mounts: Option<Changes>,
}

impl Watch {
    pub(super) fn new() -> Self {
        let events = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).ok();
        Self { events: RwLock::new(events), mounts: Changes::hear().ok() }
    }

    /// To be called before the folder, or the file that is a root, is looked at.
    pub(super) fn folder(&self, path: &Path) {
        let flags = AddWatchFlags::IN_MODIFY
            | AddWatchFlags::IN_ATTRIB
            | AddWatchFlags::IN_CREATE
            | AddWatchFlags::IN_DELETE
            | AddWatchFlags::IN_DELETE_SELF
            | AddWatchFlags::IN_MOVE
            | AddWatchFlags::IN_MOVE_SELF;
        let Some(added) = self.events.read().as_ref().map(|it| it.add_watch(path, flags)) else {
            return;
        };
        match added {
            // Gone or closed by now: whoever looks sees that.
            Ok(_) | Err(Errno::ENOENT | Errno::EACCES | Errno::ENOTDIR) => (),
            Err(error) => {
                tracing::debug!(
                    %error,
                    "cannot watch tool directories for changes; rescanning them instead"
                );
                *self.events.write() = None;
            }
        }
    }

    /// Whether it would hear of a change.
    pub(super) fn is_complete(&self) -> bool {
        self.events.read().is_some()
    }

    /// Whether nothing happened since this was asked last.
    pub(super) fn is_quiet(&self) -> bool {
        let mounted = self.mounts.as_ref().is_none_or(Changes::were_any);
        let mut quiet = !mounted;
        let Some(events) = &*self.events.read() else { return false };
        loop {
            match events.read_events() {
                Ok(read) => quiet &= !read.iter().any(matters),
                Err(Errno::EAGAIN) => return quiet,
                Err(Errno::EINTR) => (),
                Err(_) => return false,
            }
        }
    }
}

/// Not what no fingerprint tells: see `walk`.
fn matters(event: &InotifyEvent) -> bool {
    let name = event.name.as_ref().map_or(&b""[..], |name| name.as_encoded_bytes());
    let modified = event.mask.contains(AddWatchFlags::IN_MODIFY);
    !(name == BYTECODE.as_bytes() || (modified && name.ends_with(b".log")))
}
