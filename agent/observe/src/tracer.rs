//! A thread that traces the observed processes in order to see their signals.
//!
//! A signal *withdraws* (cancels) a trapped call that is waiting for the observer's response. The
//! call then fails with `EINTR` if the handler lacks `SA_RESTART`. Programs do not expect `EINTR`
//! from calls such as `stat`, so the tracer restarts withdrawn calls. Tracees stop only for signals
//! and new threads, not for system calls.
//!
//! A thread can have only one tracer. If the step wants to trace one of its own threads, as debuggers
//! and LeakSanitizer do, the tracer releases that thread and keeps the others.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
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
use crate::sys::{self, ERESTARTNOINTR, Resume};
use crate::thread::Thread;
use crate::{Verdict, restart};

/// How long to wait for the tracer thread to stop a tracee or to end, and how often to wake it.
const DETACH_TIMEOUT: Duration = Duration::from_secs(10);
const DETACH_INTERVAL: Duration = Duration::from_micros(200);

/// How long to wait for a tracee to stop. A thread that waits in `vfork` cannot stop.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Tracer {
    shared: Arc<Shared>,
    handle: JoinHandle<()>,
    id: Pid,
}

#[derive(Debug, Default)]
struct Shared {
    /// Tells the tracer thread to end.
    is_detached: AtomicBool,
    /// Whether some threads of the step may be untraced.
    has_released: AtomicBool,
    /// The tracee that the tracer thread must stop next, or zero.
    to_stop: AtomicU32,
    /// The tracee that the tracer thread must release at its next stop, or zero.
    to_release: AtomicU32,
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

    /// Answers a trapped call through `respond`. Returns whether the caller was still waiting.
    pub(crate) fn admit(
        &self,
        request: &Request,
        verdict: Verdict,
        respond: impl FnOnce(Verdict) -> bool,
    ) -> bool {
        if let Some(tracee) = self.wanted_tracee(request) {
            self.request_release(tracee);
            if tracee.0 == request.thread.0 {
                // The caller stops only after it has got an answer. It then repeats the call.
                let was_waiting = respond(Verdict::Deny(ERESTARTNOINTR));
                self.await_release();
                return was_waiting;
            }
            self.await_release();
        }
        if request.call.transmits() {
            let socket = request.thread.socket(request.arguments[0] as i32).ok();
            // Hold the lock across the response, so that the tracer thread cannot handle a signal
            // for this call before the socket is recorded.
            let mut threads = self.shared.threads.lock();
            let is_running = respond(verdict);
            threads.insert(request.thread.0, socket.filter(|_| is_running));
            return is_running;
        }
        if self.has_released() {
            self.shared.threads.lock().entry(request.thread.0).or_default();
        }
        respond(verdict)
    }

    /// Releases all tracees by ending the tracer thread. The kernel then detaches them without
    /// stopping them, and delivers the signals for which they had stopped.
    pub(crate) fn detach(&self) {
        self.shared.has_released.store(true, Ordering::SeqCst);
        self.shared.is_detached.store(true, Ordering::SeqCst);
        // Joining the thread would return before the kernel has detached the tracees.
        if !self.handle.is_finished() {
            self.wake_until(DETACH_TIMEOUT, || false);
        }
    }

    /// Whether some threads of the step may be untraced.
    pub(crate) fn has_released(&self) -> bool {
        self.shared.has_released.load(Ordering::SeqCst)
    }

    /// The names of the running processes. An untraced process is known only once it has made a
    /// trapped call.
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

    /// Returns the tracee of this tracer that a `ptrace` call wants to trace.
    fn wanted_tracee(&self, request: &Request) -> Option<Thread> {
        let Request { thread, call: Call::Ptrace, arguments } = *request else { return None };
        let wanted = match arguments[0] as u32 {
            libc::PTRACE_TRACEME => thread,
            libc::PTRACE_ATTACH | libc::PTRACE_SEIZE => {
                let known = Vec::from_iter(self.shared.threads.lock().keys().copied().map(Thread));
                thread.find(arguments[1] as u32, known)?
            }
            _ => return None,
        };
        (wanted.status("TracerPid")? == self.id.to_string()).then_some(wanted)
    }

    /// Returns once a stop is pending for `tracee`.
    fn request_release(&self, tracee: Thread) {
        self.shared.has_released.store(true, Ordering::SeqCst);
        self.shared.to_release.store(tracee.0, Ordering::SeqCst);
        self.shared.to_stop.store(tracee.0, Ordering::SeqCst);
        self.wake_until(DETACH_TIMEOUT, || self.shared.to_stop.load(Ordering::SeqCst) == 0);
    }

    fn await_release(&self) {
        let is_released = || self.shared.to_release.load(Ordering::SeqCst) == 0;
        if !self.wake_until(RELEASE_TIMEOUT, is_released) {
            self.detach();
        }
    }

    /// Wakes the tracer thread until `is_done`, or until that thread has ended. One signal is not
    /// enough, because it may arrive just before the thread blocks. Returns false after `timeout`.
    fn wake_until(&self, timeout: Duration, is_done: impl Fn() -> bool) -> bool {
        let start = Instant::now();
        while !is_done() && sys::interrupt(self.id.as_raw()).is_ok() {
            if start.elapsed() > timeout {
                return false;
            }
            thread::park_timeout(DETACH_INTERVAL);
        }
        true
    }
}

fn trace(shared: &Shared) {
    let mut restarter = Restarter::default();
    while !(shared.is_detached.load(Ordering::SeqCst) && restarter.is_idle()) {
        if let id @ 1.. = shared.to_stop.load(Ordering::SeqCst) {
            if ptrace::interrupt(Pid::from_raw(id as i32)).is_err() {
                shared.to_release.store(0, Ordering::SeqCst);
            }
            shared.to_stop.store(0, Ordering::SeqCst);
        }
        let (id, status) = match sys::wait_for_tracee() {
            Ok(event) => event,
            Err(Errno::EINTR) => continue,
            Err(_) => return,
        };
        let (thread, signal, event) = (Thread(id), libc::WSTOPSIG(status), status >> 16);
        let is_own_stop = restarter.complete(thread, status);
        let is_wanted = shared.to_release.load(Ordering::SeqCst) == id;
        if !libc::WIFSTOPPED(status) {
            shared.threads.lock().remove(&id);
            if is_wanted {
                shared.to_release.store(0, Ordering::SeqCst);
            }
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
            libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK | libc::PTRACE_EVENT_CLONE => {
                // The parent may ask to trace the new thread before that thread's first stop.
                if let Ok(child) = ptrace::getevent(Pid::from_raw(id as i32)) {
                    shared.threads.lock().entry(child as u32).or_default();
                }
                Resume::Continue(0)
            }
            _ => Resume::Continue(0),
        };
        let how = match how {
            Resume::Continue(signal) if is_wanted => Resume::Detach(signal),
            Resume::Listen if is_wanted => Resume::Detach(0),
            how => how,
        };
        // This fails only if the thread was killed in the meantime.
        let _ = sys::resume(id, how);
        if let Resume::Detach(_) = how {
            shared.to_release.store(0, Ordering::SeqCst);
        }
    }
}
