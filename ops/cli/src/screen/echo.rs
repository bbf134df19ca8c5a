//! Keeps a terminal from writing `^C`. Live lines leave the cursor in the last column, so that it would
//! begin a new line, and the first of them would never be taken away.

use std::os::fd::{AsFd, OwnedFd};

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};

/// A terminal that does not spell out control keys until this is dropped. One that is left so by a
/// killed process shows all else that is typed.
#[derive(Debug)]
pub struct Plain(OwnedFd);

impl Plain {
    /// None where there is nothing to change, or it cannot be changed.
    pub fn at(terminal: impl AsFd) -> Option<Self> {
        let terminal = terminal.as_fd().try_clone_to_owned().ok()?;
        spell_out(&terminal, false).map(|()| Self(terminal))
    }
}

impl Drop for Plain {
    fn drop(&mut self) {
        spell_out(&self.0, true);
    }
}

/// None where nothing was changed.
fn spell_out(terminal: &OwnedFd, wanted: bool) -> Option<()> {
    // A process in the background would be stopped for it.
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
    fn an_interrupt_moves_the_cursor_only_when_nothing_is_live() {
        let terminal = nix::pty::openpty(None, None).unwrap();
        let echo_of_interrupt = || {
            nix::unistd::write(&terminal.master, b"\x03").unwrap();
            let mut echo = [0; 8];
            let length = nix::unistd::read(&terminal.master, &mut echo).unwrap();
            echo[..length].to_vec()
        };
        let plain = Plain::at(&terminal.slave).unwrap();
        assert_eq!(echo_of_interrupt(), b"\x03");
        drop(plain);
        assert!(echo_of_interrupt().starts_with(b"^"));
    }
}
