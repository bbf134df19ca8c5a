//! Stops the terminal from echoing `^C` while progress lines are shown.
//!
//! Progress lines leave the cursor in the last column. An echoed `^C` would wrap to a new line, and
//! the topmost progress line would then never be erased.

use std::os::fd::{AsFd, OwnedFd};

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};

/// Disables the terminal's `ECHOCTL` flag until dropped. If the process is killed first, the
/// terminal still echoes all ordinary input.
#[derive(Debug)]
pub struct EchoGuard(OwnedFd);

impl EchoGuard {
    /// Disables `ECHOCTL`. Returns `None` if the flag is already off or cannot be changed.
    pub fn new(terminal: impl AsFd) -> Option<Self> {
        let terminal = terminal.as_fd().try_clone_to_owned().ok()?;
        set_control_echo(&terminal, false).map(|()| Self(terminal))
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        set_control_echo(&self.0, true);
    }
}

/// Sets or clears `ECHOCTL`. Returns `None` if the flag was not changed.
fn set_control_echo(terminal: &OwnedFd, wanted: bool) -> Option<()> {
    // A background process that changes terminal settings would be stopped by SIGTTOU.
    if tcgetpgrp(terminal).is_ok_and(|group| group != getpgrp()) {
        return None;
    }
    let mut modes = tcgetattr(terminal).ok()?;
    if modes.local_flags.contains(LocalFlags::ECHOCTL) == wanted {
        return None;
    }
    modes.local_flags.set(LocalFlags::ECHOCTL, wanted);
    tcsetattr(terminal, SetArg::TCSANOW, &modes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ctrl_c_is_echoed_only_after_the_guard_is_dropped() {
        let terminal = nix::pty::openpty(None, None).unwrap();
        let echo_of_interrupt = || {
            nix::unistd::write(&terminal.master, b"\x03").unwrap();
            let mut echo = [0; 8];
            let length = nix::unistd::read(&terminal.master, &mut echo).unwrap();
            echo[..length].to_vec()
        };
        let plain = EchoGuard::new(&terminal.slave).unwrap();
        assert_eq!(echo_of_interrupt(), b"\x03");
        drop(plain);
        assert!(echo_of_interrupt().starts_with(b"^"));
    }
}
