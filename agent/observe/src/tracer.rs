//! A thread that traces the observed processes in order to see their signals.
//!
//! A signal withdraws a call that waits for the server, and the call then fails with `EINTR` if the
//! handler lacks `SA_RESTART`. Programs do not expect that from calls such as `stat`. The tracer
//! restarts such calls. Its tracees stop only for signals and new threads, not for system calls.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::ptrace::{self, Options};
use nix::sys::signal::SigSet;
use nix::unistd::{Pid, gettid};
use parking_lot::Mutex;

use crate::calls::Call;
use crate::decode::Request;
use crate::registers::Restarter;
use crate::restart;
use crate::sys::{self, Resume};
use crate::thread::Thread;

/// How long [`Tracer::detach`] waits for the tracer thread to end, and how often it interrupts it.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);
const DETACH_INTERVAL: Duration = Duration::from_micros(200);

#[derive(Debug)]
pub(crate) struct Tracer {
    shared: Arc<Shared>,
    handle: JoinHandle<()>,
    id: Pid,
}

#[derive(Debug, Default)]
struct Shared {
    is_detached: AtomicBool,
    /// The known threads, each with the inode of the socket on which it was last allowed to
    /// connect or send.
    threads: Mutex<HashMap<u32, Option<u64>>>,
}

impl Tracer {
    /// Traces `process` and its future descendants. The thread ends when they have all gone.
    pub(crate) fn attach(process: u32) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        shared.threads.lock().insert(process, None);
        let (sender, attached) = mpsc::sync_channel(1);
        let handle = thread::Builder::new().name("observe-signals".to_owned()).spawn({
            let shared = Arc::clone(&shared);
            move || {
                let options = Options::PTRACE_O_TRACEFORK
                    | Options::PTRACE_O_TRACEVFORK
                    | Options::PTRACE_O_TRACECLONE;
                let seized = (SigSet::from(sys::INTERRUPT).thread_unblock())
                    .and_then(|()| ptrace::seize(Pid::from_raw(process as i32), options));
                let _ = sender.send(seized.map(|()| gettid()));
                trace(&shared);
            }
        })?;
        let id = attached.recv().map_err(io::Error::other)??;
        Ok(Self { shared, handle, id })
    }

    /// Prepares for a trapped call to run, and calls `respond`, whose result is returned.
    pub(crate) fn admit(&self, request: &Request, respond: impl FnOnce() -> bool) -> bool {
        if let Call::Ptrace = request.call {
            // A process can have only one tracer, and the step needs to be that tracer.
            self.detach();
        }
        if self.is_detached() {
            self.shared.threads.lock().insert(request.thread.0, None);
        } else if request.call.transmits() {
            let socket = request.thread.socket(request.arguments[0] as i32).ok();
            // The tracer thread must not see the running call before this entry.
            let mut threads = self.shared.threads.lock();
            let is_running = respond();
            threads.insert(request.thread.0, socket.filter(|_| is_running));
            return is_running;
        }
        respond()
    }

    /// Releases all tracees by ending the tracer thread. The kernel then detaches them without
    /// stopping them, and delivers the signals for which they had stopped.
    pub(crate) fn detach(&self) {
        if self.shared.is_detached.swap(true, Ordering::SeqCst) || self.handle.is_finished() {
            return;
        }
        // A signal may arrive just before the thread blocks, so it is repeated. Joining would not
        // do, because that returns before the kernel has detached the tracees.
        let start = Instant::now();
        while sys::interrupt(self.id.as_raw()).is_ok() && start.elapsed() < DETACH_TIMEOUT {
            thread::park_timeout(DETACH_INTERVAL);
        }
    }

    pub(crate) fn is_detached(&self) -> bool {
        self.shared.is_detached.load(Ordering::SeqCst)
    }

    /// The names of the running processes. After [`detach`](Self::detach), a new process is known
    /// only once it has made a trapped call.
    pub(crate) fn running(&self) -> Vec<String> {
        let threads: Vec<_> = self.shared.threads.lock().keys().copied().map(Thread).collect();
        let processes: BTreeMap<u32, String> = (threads.into_iter())
            .filter(|thread| thread.status("State").is_some_and(|now| !now.starts_with(['Z', 'X'])))
            .filter_map(|thread| {
                let process = thread.status("Tgid")?.parse().ok()?;
                Some((process, Thread(process).status("Name")?))
            })
            .collect();
        processes.into_values().collect()
    }
}

fn trace(shared: &Shared) {
    let mut restarter = Restarter::default();
    while !(shared.is_detached.load(Ordering::SeqCst) && restarter.is_idle()) {
        let (id, status) = match sys::wait_for_tracee() {
            Ok(event) => event,
            Err(Errno::EINTR) => continue,
            Err(_) => return,
        };
        let (thread, signal, event) = (Thread(id), libc::WSTOPSIG(status), status >> 16);
        let is_own_stop = restarter.complete(thread, status);
        if !libc::WIFSTOPPED(status) {
            shared.threads.lock().remove(&id);
            continue;
        }
        let last_socket = *shared.threads.lock().entry(id).or_default();
        let how = match event {
            _ if is_own_stop => Resume::Continue(0),
            0 => restarter.deliver(thread, signal, |number, arguments| {
                restart::was_withdrawn(thread, number, arguments, last_socket)
            }),
            // A stop signal has taken effect.
            libc::PTRACE_EVENT_STOP if signal != libc::SIGTRAP => Resume::Listen,
            _ => Resume::Continue(0),
        };
        // This fails only if the thread was killed in the meantime.
        let _ = sys::resume(id, how);
    }
}
