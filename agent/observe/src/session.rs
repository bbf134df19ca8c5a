//! The observing side: accepts the launcher, and collects the result.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use nix::poll::{PollFlags, PollTimeout};
use nix::sys::socket::{getsockopt, sockopt};
use parking_lot::Mutex;
use rustix::net::{Shutdown, shutdown};

use crate::Observer;
use crate::handshake::{Channel, Program};
use crate::server::{self, Record};
use crate::support::{releases_filter_at_exit, support};
use crate::thread::Thread;
use crate::tracer::Tracer;

/// How long [`Session::finish`] waits for processes that outlive the main process.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(250);

/// How long [`Session::finish`] waits for the handshake to end. The handshake ends at the latest
/// when the launcher exits, so this timeout matters only if another process has connected instead.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait before accepting again if descriptors or memory have run out.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

const NOT_CONNECTED: &str = "the step ended before it could be observed";

/// The observation of one program and its descendants.
///
/// The session's threads end when the last observed process has exited. The threads outlive the
/// session if necessary, because trapped calls fail once the seccomp listener is closed.
#[derive(Debug)]
pub struct Session<O> {
    socket: Arc<UnixListener>,
    record: Arc<Mutex<Option<Record<O>>>>,
    launch: Mutex<mpsc::Receiver<Launch>>,
}

/// The result of a [`Session`].
#[derive(Debug)]
pub struct Finished<O> {
    pub observer: O,
    /// Why the record is incomplete, as a clause such as "the step mounted a file system".
    pub gap: Option<String>,
    /// Why the program was never executed. The kind is `NotFound` if no candidate
    /// exists.
    pub not_started: Option<io::Error>,
    /// The names of the observed processes that still run.
    pub survivors: Vec<String>,
}

/// The outcome of the handshake.
#[derive(Debug)]
struct Launch {
    channel: Channel,
    /// The error is the reason why the program runs unobserved.
    observed: Result<Arc<Observed>, String>,
}

#[derive(Debug)]
struct Observed {
    listener: OwnedFd,
    tracer: Tracer,
}

impl<O: Observer> Session<O> {
    /// Waits in the background for one launcher to connect, and observes the program that it runs.
    /// If observing is impossible, the program runs unobserved and [`Finished::gap`] says why.
    ///
    /// The launcher must not be a direct child of this process, because the kernel would mix the
    /// tracer's events with the child's exit status.
    pub fn start(listener: UnixListener, program: Program, observer: O) -> io::Result<Self> {
        listener.set_nonblocking(false)?;
        let socket = Arc::new(listener);
        let record = Arc::new(Mutex::new(Some(Record::new(observer))));
        let (sender, launch) = mpsc::sync_channel(1);
        thread::Builder::new().name("observe-calls".to_owned()).spawn({
            let (socket, record) = (Arc::clone(&socket), Arc::clone(&record));
            move || {
                let Some(stream) = accept(&socket) else { return };
                let _ = shutdown(socket, Shutdown::Both);
                let channel = Channel(stream);
                let observed = handshake(&channel, program).map(Arc::new);
                let _ = sender.send(Launch { channel, observed: observed.clone() });
                if let Ok(observed) = observed {
                    server::serve(&observed.listener, &record, &observed.tracer);
                }
            }
        })?;
        Ok(Self { socket, record, launch: Mutex::new(launch) })
    }

    /// Ends the observation. Call this after the main process has exited, or has failed to start.
    /// Blocks for up to 250 ms if other processes still run.
    pub fn finish(self) -> Finished<O> {
        self.stop_accepting();
        let launch = self.launch.lock().recv_timeout(HANDSHAKE_TIMEOUT).ok();
        let not_started = match &launch {
            Some(launch) => launch.channel.pending_error(),
            None => Some(io::Error::other(NOT_CONNECTED)),
        };
        let (survivors, unobserved) = match launch.map(|launch| launch.observed) {
            Some(Ok(observed)) => (observed.survivors(), None),
            Some(Err(reason)) => (Vec::new(), Some(reason)),
            None => (Vec::new(), Some(NOT_CONNECTED.to_owned())),
        };
        let record = self.record.lock().take().expect("only the session takes the record");
        Finished {
            observer: record.observer,
            gap: unobserved.or(record.gap),
            not_started,
            survivors,
        }
    }
}

impl<O> Session<O> {
    /// Makes a blocked `accept` fail.
    fn stop_accepting(&self) {
        let _ = shutdown(&self.socket, Shutdown::Both);
    }
}

impl<O> Drop for Session<O> {
    fn drop(&mut self) {
        self.stop_accepting();
        self.record.lock().take();
    }
}

impl Observed {
    fn survivors(&self) -> Vec<String> {
        let deadline = Instant::now() + STRAGGLER_TIMEOUT;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            if self.has_ended(left.max(Duration::from_millis(1))) {
                return Vec::new();
            }
        }
        let names = self.tracer.running();
        let may_be_zombies = !releases_filter_at_exit() && !self.tracer.has_released();
        if names.is_empty() && !may_be_zombies && !self.has_ended(Duration::ZERO) {
            return vec!["unknown".to_owned()];
        }
        names
    }

    fn has_ended(&self, timeout: Duration) -> bool {
        let timeout = timeout.try_into().unwrap_or(PollTimeout::ZERO);
        server::wait(self.listener.as_fd(), PollFlags::empty(), timeout)
            .contains(PollFlags::POLLHUP)
    }
}

fn handshake(channel: &Channel, program: Program) -> Result<Observed, String> {
    let unavailable = |reason| format!("the step could not be observed: {reason}");
    let tracer = attach(channel).map_err(unavailable);
    channel.send_program(&program, tracer.is_ok()).map_err(|_| NOT_CONNECTED)?;
    let tracer = tracer?;
    match channel.receive_listener() {
        Ok(listener) => Ok(Observed { listener, tracer }),
        Err(error) => {
            tracer.detach();
            let _ = channel.acknowledge();
            Err(unavailable(format!("cannot install a seccomp filter: {error}")))
        }
    }
}

fn attach(channel: &Channel) -> Result<Tracer, String> {
    support()?;
    let peer = getsockopt(&channel.0, sockopt::PeerCredentials).map_or(0, |peer| peer.pid() as u32);
    match Thread(peer).status("PPid") {
        None => Err("its process is not visible to the agent".to_owned()),
        Some(parent) if parent == std::process::id().to_string() => {
            Err("the agent cannot trace its own child process".to_owned())
        }
        Some(_) => Tracer::attach(peer).map_err(|error| format!("cannot trace it: {error}")),
    }
}

/// Accepts a connection, or returns `None` once the socket has been shut down. Other errors are
/// retried, because the launcher would otherwise wait forever.
#[expect(clippy::disallowed_methods, reason = "this runs on the session's own thread")]
fn accept(socket: &UnixListener) -> Option<UnixStream> {
    loop {
        match socket.accept() {
            Ok((stream, _)) => return Some(stream),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return None,
            Err(_) => thread::sleep(ACCEPT_RETRY),
        }
    }
}
