//! The loop that responds to trapped calls. The calling thread is blocked until the response, so a
//! typical iteration allocates nothing and makes three system calls: receive, read the path, and
//! respond.

use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::panic::{AssertUnwindSafe, catch_unwind};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;

use crate::calls::Call;
use crate::decode::Request;
use crate::filter::ARCHITECTURE;
use crate::support::releases_filter_at_exit;
use crate::thread::{PathBuffer, Thread, Unreported};
use crate::tracer::Tracer;
use crate::{Observer, Verdict, sys};

/// What a session has collected so far.
#[derive(Debug)]
pub(crate) struct Record<O> {
    pub(crate) observer: O,
    /// The first reason why the record is incomplete.
    pub(crate) gap: Option<String>,
    has_panicked: bool,
}

impl<O: Observer> Record<O> {
    pub(crate) fn new(observer: O) -> Self {
        Self { observer, gap: None, has_panicked: false }
    }

    /// Passes a call to the observer. Returns the observer's verdict and, if an access could not be
    /// reported, the reason.
    fn observe(
        &mut self,
        request: &Request,
        buffers: &mut [PathBuffer; 2],
    ) -> (Verdict, Option<&'static str>) {
        let mut verdict = Verdict::Allow;
        if self.has_panicked {
            return (verdict, None);
        }
        let decoded = catch_unwind(AssertUnwindSafe(|| {
            request.decode(buffers, &mut |access| {
                if verdict == Verdict::Allow {
                    verdict = self.observer.observe(request.thread.0, access);
                }
            })
        }));
        match decoded {
            Ok(Ok(()) | Err(Unreported::Irrelevant)) => {}
            Ok(Err(Unreported::Gap(reason))) => return (verdict, Some(reason)),
            Err(_) => {
                self.has_panicked = true;
                self.gap.get_or_insert_with(|| "the observer panicked".to_owned());
            }
        }
        (verdict, None)
    }
}

/// Responds to calls until the last observed process has exited. After the session has taken the
/// record, all calls are allowed without being recorded.
pub(crate) fn serve<O: Observer>(
    listener: &OwnedFd,
    record: &Mutex<Option<Record<O>>>,
    tracer: &Tracer,
) {
    let listener = listener.as_fd();
    // Kernels before 6.6 reject this optimization, which affects only speed.
    let _ = sys::wake_synchronously(listener);
    let mut buffers = [PathBuffer::new(), PathBuffer::new()];
    while let Some(libc::seccomp_notif { id, pid, data, .. }) = next(listener) {
        let call = match data.arch {
            ARCHITECTURE => Call::from_number(data.nr.into()),
            _ => Some(Call::Unsupported("the step ran a 32-bit program")),
        };
        // An untrapped number can arrive because a debugger cancels a call by making its number
        // negative.
        let Some(call) = call else {
            respond(listener, id, Verdict::Allow);
            continue;
        };
        let request = Request { thread: Thread(pid), call, arguments: data.args };
        // Hold the lock until any gap is recorded below. Otherwise the session could finish after
        // the response and return a record that wrongly appears complete.
        let mut record = record.lock();
        let (verdict, gap) = match record.as_mut() {
            Some(record) => record.observe(&request, &mut buffers),
            None => (Verdict::Allow, None),
        };
        // If the response fails, the call does not run, so nothing is missed.
        if tracer.admit(&request, verdict, |verdict| respond(listener, id, verdict))
            && let (Some(record), Some(gap)) = (record.as_mut().filter(|it| it.gap.is_none()), gap)
        {
            record.observer.missed(gap);
            record.gap = Some(gap.to_owned());
        }
    }
}

/// Waits for `events` on the listener, and returns the events that occurred. `POLLHUP` means that
/// all observed processes have gone.
pub(crate) fn wait(listener: BorrowedFd<'_>, events: PollFlags, timeout: PollTimeout) -> PollFlags {
    let mut listener = [PollFd::new(listener, events)];
    let events = poll(&mut listener, timeout).ok().and_then(|_| listener[0].revents());
    events.unwrap_or(PollFlags::empty())
}

fn next(listener: BorrowedFd<'_>) -> Option<libc::seccomp_notif> {
    let mut may_receive = releases_filter_at_exit();
    loop {
        // This fails if a signal has withdrawn the call, or if no process is left.
        if may_receive && let Ok(notification) = sys::receive(listener) {
            return Some(notification);
        }
        let events = wait(listener, PollFlags::POLLIN, PollTimeout::NONE);
        if events.contains(PollFlags::POLLHUP) {
            return None;
        }
        may_receive = events.contains(PollFlags::POLLIN);
    }
}

/// Sends the verdict, and returns whether the calling thread was still waiting for it.
fn respond(listener: BorrowedFd<'_>, id: u64, verdict: Verdict) -> bool {
    let (error, flags) = match verdict {
        Verdict::Allow => (0, libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32),
        Verdict::Deny(error) => (-error.max(1), 0),
    };
    loop {
        match sys::respond(listener, libc::seccomp_notif_resp { id, val: 0, error, flags }) {
            Err(nix::errno::Errno::EINTR) => {}
            result => return result.is_ok(),
        }
    }
}
