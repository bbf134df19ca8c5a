//! Serves the requests that a job's init process receives from the agent, the supervisor and `sudo`.
//!
//! Each connection has its own thread, so a stalled client blocks nobody else. The job's process
//! limit bounds the number of threads.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::thread;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, killpg};
use nix::sys::stat::{Mode, umask};
use nix::unistd::Pid;
use parking_lot::Mutex;
use rustix::process::{PidfdFlags, pidfd_open};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use signal_hook::consts::SIGCHLD;
use socket2::Socket;

use super::kernel_state::KernelState;
use crate::exec::isolation::channel::{Channel, Reply, Request};
use crate::exec::spawn::{OomScore, reap_one, spawn};
use crate::process::Command;

/// Stack size of a connection's thread, in bytes.
const STACK_BYTES: usize = 256 << 10;

#[derive(Debug)]
pub(super) struct Server {
    listeners: Vec<UnixListener>,
    /// Becomes readable when a child exits.
    exits: UnixStream,
    children: Arc<Children>,
}

#[derive(Debug)]
struct Children {
    /// The client of each running child. The lock is held while a child is started and while
    /// children are reaped, so that no exit status is lost.
    clients: Mutex<BTreeMap<Pid, Arc<Channel>>>,
    oom_score: Option<OomScore>,
    kernel_state: KernelState,
}

impl Server {
    pub(super) fn new(
        listeners: Vec<UnixListener>,
        oom_score: Option<OomScore>,
        kernel_state: KernelState,
    ) -> io::Result<Self> {
        let (exits, wake) = UnixStream::pair()?;
        exits.set_nonblocking(true)?;
        signal_hook::low_level::pipe::register(SIGCHLD, wake)?;
        for listener in &listeners {
            listener.set_nonblocking(true)?;
        }
        let children = Arc::new(Children { clients: Mutex::default(), oom_score, kernel_state });
        Ok(Self { listeners, exits, children })
    }

    /// Serves requests until the supervisor closes its connection.
    pub(super) fn run(&self, supervisor: &Channel) -> io::Result<()> {
        loop {
            let sources = [supervisor.0.as_fd(), self.exits.as_fd()].into_iter();
            let sources = sources.chain(self.listeners.iter().map(|listener| listener.as_fd()));
            let mut fds = Vec::from_iter(sources.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
            match poll(&mut fds, PollTimeout::NONE) {
                Ok(_) | Err(Errno::EINTR) => (),
                Err(errno) => return Err(errno.into()),
            }
            if fds[0].any() == Some(true) {
                return Ok(());
            }
            while (&self.exits).read(&mut [0; 64]).is_ok_and(|length| length > 0) {}
            self.children.reap();
            for (stream, _) in self.listeners.iter().flat_map(UnixListener::accept) {
                self.start_thread(Arc::new(Channel(stream)));
            }
        }
    }

    fn start_thread(&self, client: Arc<Channel>) {
        let (children, shared) = (Arc::clone(&self.children), Arc::clone(&client));
        let serve = move || {
            if let Err(error) = children.serve(&shared) {
                let _ = shared.send(&Reply::Failed(error.into()), &[]);
            }
        };
        if let Err(error) = thread::Builder::new().stack_size(STACK_BYTES).spawn(serve) {
            // Read the request first, because the client does not expect a reply before then.
            let _ = client.set_timeout(super::super::REPLY_TIMEOUT);
            let _ = client.receive::<Request>();
            let _ = client.send(&Reply::Failed(error.into()), &[]);
        }
    }
}

impl Children {
    fn serve(&self, client: &Arc<Channel>) -> io::Result<()> {
        match client.receive()? {
            (Request::Socket { domain, kind, protocol }, _) => {
                let socket = Socket::new(domain.into(), kind.into(), protocol.map(Into::into))?;
                client.send(&Reply::Created, &[socket.as_fd()])
            }
            (Request::Spawn { command, umask: mask }, fds) => {
                if let Some(mask) = mask {
                    // Keep the change to this thread.
                    unshare(CloneFlags::CLONE_FS)?;
                    umask(Mode::from_bits_truncate(mask));
                }
                let streams = fds.try_into().map_err(|_| io::ErrorKind::InvalidInput)?;
                let child = self.start(command, streams, client)?;
                while let Ok((Request::Signal(signal), _)) = client.receive() {
                    self.signal(child, client, Signal::try_from(signal)?);
                }
                self.signal(child, client, Signal::SIGKILL);
                Ok(())
            }
            (Request::Signal(_), _) => Err(io::ErrorKind::InvalidInput.into()),
        }
    }

    fn start(
        &self,
        mut command: Command,
        streams: [OwnedFd; 3],
        client: &Arc<Channel>,
    ) -> io::Result<Pid> {
        self.kernel_state.watch();
        // Switch the user of this thread only. The program is then looked up with that user's
        // permissions, and the child inherits the user without a `fork`.
        if let Some((uid, gid)) = command.user.take() {
            let (uid, gid) = (Uid::from_raw_unchecked(uid), Gid::from_raw_unchecked(gid));
            let groups = command.groups.drain(..).map(Gid::from_raw_unchecked);
            set_thread_groups(&Vec::from_iter(groups))?;
            set_thread_res_gid(gid, gid, gid)?;
            set_thread_res_uid(uid, uid, uid)?;
        }
        let mut clients = self.clients.lock();
        let child = OomScore::raised(self.oom_score.as_ref(), || spawn(&command, streams))
            .map_err(|error| io::Error::other(command.why_not_started(&error)))?;
        clients.insert(child, Arc::clone(client));
        let pid = rustix::process::Pid::from_raw(child.as_raw());
        let pidfd = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        // If the client is gone, the caller notices that next and kills the child.
        let _ = client.send(&Reply::Created, pidfd.as_ref().map(OwnedFd::as_fd).as_slice());
        Ok(child)
    }

    /// Signals the process group of `child`, unless the child has exited.
    fn signal(&self, child: Pid, client: &Arc<Channel>, signal: Signal) {
        if self.clients.lock().get(&child).is_some_and(|owner| Arc::ptr_eq(owner, client)) {
            let _ = killpg(child, signal);
        }
    }

    fn reap(&self) {
        let mut clients = self.clients.lock();
        while let Some((child, status)) = reap_one() {
            if let Some(client) = clients.remove(&child) {
                let changed_namespaces = self.kernel_state.has_changed();
                let _ = client.send(&Reply::Exited { status, changed_namespaces }, &[]);
            }
        }
    }
}
