//! The protocol between a session and its launcher. Both run the same binary.
//!
//! 1. The session sends the program, and whether to observe it.
//! 2. If the program is observed, the launcher replies with the seccomp listener or with an error
//!    number. After an error, the launcher waits for an acknowledgement, so that the session can
//!    detach its tracer before the program starts.
//! 3. If the program cannot be executed, the launcher sends that error number.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use nix::errno::Errno;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
};

use crate::filter::HANDOVER_FLAGS;

/// The program that the launcher executes.
#[derive(Clone, Debug)]
pub struct Program {
    /// The program's arguments. The launcher replaces `argv[0]` with the chosen candidate.
    pub argv: Vec<String>,
    pub env: Vec<(String, String)>,
    /// Candidates for `argv[0]`, in order. The first that is an executable regular file is run.
    pub candidates: Vec<PathBuf>,
}

/// One end of the connection.
#[derive(Debug)]
pub(crate) struct Channel(pub(crate) UnixStream);

impl Channel {
    pub(crate) fn send_program(&self, program: &Program, observes: bool) -> io::Result<()> {
        let mut message = vec![u8::from(observes)];
        let Program { argv, env, candidates } = program;
        put_list(&mut message, argv.iter().map(String::as_bytes));
        put_list(&mut message, env.iter().map(|(name, _)| name.as_bytes()));
        put_list(&mut message, env.iter().map(|(_, value)| value.as_bytes()));
        put_list(&mut message, candidates.iter().map(|path| path.as_os_str().as_bytes()));
        (&self.0).write_all(&message)
    }

    pub(crate) fn receive_program(&self) -> io::Result<(Program, bool)> {
        // The session sends nothing more until it has an answer, so buffering loses nothing.
        let mut reader = io::BufReader::new(&self.0);
        let [observes] = take(&mut reader)?;
        let mut strings = || -> io::Result<Vec<String>> {
            let list = take_list(&mut reader)?.into_iter();
            list.map(|bytes| String::from_utf8(bytes).map_err(io::Error::other)).collect()
        };
        let (argv, names, values) = (strings()?, strings()?, strings()?);
        let env = names.into_iter().zip(values).collect();
        let paths = take_list(&mut reader)?.into_iter();
        let candidates = paths.map(|bytes| OsString::from_vec(bytes).into()).collect();
        Ok((Program { argv, env, candidates }, observes != 0))
    }

    pub(crate) fn send_listener(&self, listener: nix::Result<OwnedFd>) -> io::Result<()> {
        let listener = match listener {
            Ok(listener) => listener,
            Err(error) => {
                self.send_error(&error.into())?;
                return take::<1>(&mut &self.0).map(drop);
            }
        };
        let descriptors = [listener.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        let no_error = [IoSlice::new(&[0; size_of::<i32>()])];
        retry_on_intr(|| rustix::net::sendmsg(&self.0, &no_error, &mut control, HANDOVER_FLAGS))?;
        Ok(())
    }

    /// Receives the seccomp listener. After an error, the caller must call [`Self::acknowledge`].
    pub(crate) fn receive_listener(&self) -> io::Result<OwnedFd> {
        let mut error = [0; size_of::<i32>()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let (mut data, flags) = ([IoSliceMut::new(&mut error)], RecvFlags::CMSG_CLOEXEC);
        retry_on_intr(|| rustix::net::recvmsg(&self.0, &mut data, &mut control, flags))?;
        let listener = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        listener.ok_or_else(|| match i32::from_ne_bytes(error) {
            0 => io::ErrorKind::UnexpectedEof.into(),
            error => io::Error::from_raw_os_error(error),
        })
    }

    pub(crate) fn acknowledge(&self) -> io::Result<()> {
        (&self.0).write_all(&[0])
    }

    pub(crate) fn send_error(&self, error: &io::Error) -> io::Result<()> {
        // The only error without an errno is a NUL byte in an argument or a variable.
        (&self.0).write_all(&error.raw_os_error().unwrap_or(Errno::EINVAL as i32).to_ne_bytes())
    }

    /// The error that the launcher has sent, if any. Does not block.
    pub(crate) fn pending_error(&self) -> Option<io::Error> {
        self.0.set_nonblocking(true).ok()?;
        let mut error = [0; size_of::<i32>()];
        (&self.0).read_exact(&mut error).ok()?;
        Some(io::Error::from_raw_os_error(i32::from_ne_bytes(error)))
    }
}

fn put_list<'a>(message: &mut Vec<u8>, items: impl ExactSizeIterator<Item = &'a [u8]>) {
    message.extend(items.len().to_ne_bytes());
    for item in items {
        message.extend(item.len().to_ne_bytes());
        message.extend(item);
    }
}

fn take_list(reader: &mut impl io::Read) -> io::Result<Vec<Vec<u8>>> {
    (0..usize::from_ne_bytes(take(reader)?))
        .map(|_| {
            let mut item = vec![0; usize::from_ne_bytes(take(reader)?)];
            reader.read_exact(&mut item).map(|()| item)
        })
        .collect()
}

fn take<const N: usize>(reader: &mut impl io::Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map(|()| bytes)
}
