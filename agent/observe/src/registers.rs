//! Restarts the interrupted system call of a tracee that has stopped for a signal. The method
//! depends on the architecture.

#[cfg(target_arch = "aarch64")]
pub(crate) use aarch64::Restarter;
#[cfg(target_arch = "x86_64")]
pub(crate) use x86_64::Restarter;

/// On x86-64, the kernel decides whether to restart a call after the signal-delivery stop, based on
/// the error number in the result register. The tracer can therefore change that number.
#[cfg(target_arch = "x86_64")]
mod x86_64 {
    use std::mem::offset_of;

    use nix::sys::ptrace;
    use nix::unistd::Pid;

    use crate::calls::Arguments;
    use crate::sys::{self, Resume};
    use crate::thread::Thread;

    /// The kernel restarts the call if the handler has `SA_RESTART`.
    const ERESTARTSYS: i64 = 512;
    const ERESTARTNOINTR: i64 = sys::ERESTARTNOINTR as i64;
    /// The kernel restarts the call if no handler runs.
    const ERESTARTNOHAND: i64 = 514;
    const EINTR: i64 = libc::EINTR as i64;

    #[derive(Debug, Default)]
    pub(crate) struct Restarter {}

    impl Restarter {
        /// Returns how to deliver `signal`. An interrupted call is restarted after the handler if
        /// `must_restart` is true for its number and arguments.
        pub(crate) fn deliver(
            &mut self,
            thread: Thread,
            signal: i32,
            must_restart: impl FnOnce(i64, Arguments) -> bool,
        ) -> Resume {
            let resume = Resume::Continue(signal);
            let Some(saved) = sys::registers(thread.0) else { return resume };
            let number = saved.orig_rax as i64;
            let arguments = [saved.rdi, saved.rsi, saved.rdx, saved.r10, saved.r8, saved.r9];
            let error = match (saved.rax as i64).wrapping_neg() {
                ERESTARTSYS if must_restart(number, arguments) => ERESTARTNOINTR,
                // An ignored signal normally interrupts nothing, but the kernel does deliver it to
                // a tracee. Restart the wait, so that tracing causes no extra `EINTR`.
                EINTR if waits_without_timeout(number, arguments) => ERESTARTNOHAND,
                _ => return resume,
            };
            let result = offset_of!(libc::user_regs_struct, rax) as ptrace::AddressType;
            let _ = ptrace::write_user(Pid::from_raw(thread.0 as i32), result, -error);
            resume
        }

        /// Returns whether a wait status is a stop that this restarter caused. The x86-64 restarter
        /// never causes a stop.
        pub(crate) fn complete(&mut self, _: Thread, _: i32) -> bool {
            false
        }

        pub(crate) fn is_idle(&self) -> bool {
            true
        }
    }

    /// Whether this is a call that fails with `EINTR` even if no handler runs, and that can be
    /// restarted. Restarting a call with a timeout would extend the timeout.
    fn waits_without_timeout(number: i64, arguments: Arguments) -> bool {
        match number {
            libc::SYS_epoll_wait | libc::SYS_epoll_pwait => (arguments[3] as i32) < 0,
            libc::SYS_epoll_pwait2 | libc::SYS_semtimedop => arguments[3] == 0,
            libc::SYS_rt_sigtimedwait => arguments[2] == 0,
            libc::SYS_semop => true,
            _ => false,
        }
    }
}

/// On AArch64, the kernel rewinds the program counter to the system call before the signal-delivery
/// stop. If the handler lacks `SA_RESTART`, the kernel reverts the rewind after the stop, based on
/// a value that a tracer cannot change. The tracer therefore stops the tracee again at the start of
/// the handler, and edits the saved context to which the handler returns.
#[cfg(target_arch = "aarch64")]
mod aarch64 {
    use std::collections::HashMap;
    use std::mem::offset_of;

    use nix::sys::ptrace;
    use nix::unistd::Pid;

    use crate::calls::Arguments;
    use crate::sys::{self, Resume};
    use crate::thread::Thread;

    /// The instruction `svc #0`.
    const SYSTEM_CALL: [u8; 4] = 0xd400_0001_u32.to_le_bytes();

    /// The offset of the saved registers from a handler's initial stack pointer.
    const CONTEXT: usize = size_of::<libc::siginfo_t>() + offset_of!(libc::ucontext_t, uc_mcontext);
    const SAVED_X0: u64 = (CONTEXT + offset_of!(libc::mcontext_t, regs)) as u64;
    const SAVED_PC: u64 = (CONTEXT + offset_of!(libc::mcontext_t, pc)) as u64;

    #[derive(Debug, Default)]
    pub(crate) struct Restarter {
        /// The threads that are about to enter a handler, with their rewound registers.
        entering: HashMap<u32, Rewound>,
    }

    #[derive(Debug)]
    struct Rewound {
        pc: u64,
        x0: u64,
    }

    impl Restarter {
        /// Returns how to deliver `signal`. An interrupted call is restarted after the handler if
        /// `must_restart` is true for its number and arguments.
        pub(crate) fn deliver(
            &mut self,
            thread: Thread,
            signal: i32,
            must_restart: impl FnOnce(i64, Arguments) -> bool,
        ) -> Resume {
            let mut instruction = [0; 4];
            if let Some(libc::user_regs_struct { regs, pc, .. }) = sys::registers(thread.0)
                && thread.read(pc, &mut instruction).is_ok()
                && instruction == SYSTEM_CALL
                && must_restart(regs[8] as i64, std::array::from_fn(|index| regs[index]))
                && has_handler(thread, signal)
            {
                self.entering.insert(thread.0, Rewound { pc, x0: regs[0] });
                return Resume::Step(signal);
            }
            Resume::Continue(signal)
        }

        /// Returns whether a wait status is the stop at the start of a handler, and if so edits
        /// the saved context.
        pub(crate) fn complete(&mut self, thread: Thread, status: i32) -> bool {
            let Some(Rewound { pc, x0 }) = self.entering.remove(&thread.0) else { return false };
            if !libc::WIFSTOPPED(status) || status >> 8 != libc::SIGTRAP {
                return false;
            }
            if let Some(libc::user_regs_struct { sp, .. }) = sys::registers(thread.0)
                && thread.read_words(sp.wrapping_add(SAVED_PC)) == Ok([pc + 4])
                && thread.read_words(sp.wrapping_add(SAVED_X0)) == Ok([-libc::EINTR as u64])
            {
                for (offset, value) in [(SAVED_PC, pc), (SAVED_X0, x0)] {
                    let address = sp.wrapping_add(offset) as ptrace::AddressType;
                    let _ = ptrace::write(Pid::from_raw(thread.0 as i32), address, value as i64);
                }
            }
            true
        }

        /// Whether the tracer may end. A tracee that is left single-stepping dies of `SIGTRAP`.
        pub(crate) fn is_idle(&self) -> bool {
            self.entering.is_empty()
        }
    }

    fn has_handler(thread: Thread, signal: i32) -> bool {
        let caught = thread.status("SigCgt").and_then(|mask| u64::from_str_radix(&mask, 16).ok());
        caught.is_some_and(|mask| mask >> (signal - 1) & 1 != 0)
    }
}
