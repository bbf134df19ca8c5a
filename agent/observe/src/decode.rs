//! Turns a trapped system call into [`Access`] events.

use std::os::unix::ffi::OsStrExt as _;

use crate::calls::{Arguments, Call, Name};
use crate::thread::{PathBuffer, Result, Thread, Unreported};
use crate::{Access, Existing, Location, Operation, ring, socket};

/// Shorter sleeps are not reported.
const SLEEP_NS_MIN: u64 = 100_000_000;

/// Receives the events of one call.
pub(crate) type Report<'a> = &'a mut dyn FnMut(Access<'_>);

/// A system call that a thread is about to make.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    pub(crate) thread: Thread,
    pub(crate) call: Call,
    pub(crate) arguments: Arguments,
}

impl Request {
    pub(crate) fn decode(&self, buffers: &mut [PathBuffer; 2], report: Report<'_>) -> Result<()> {
        let Self { thread, call, arguments } = *self;
        let [first, second] = buffers;
        let descriptor = arguments[0] as i32;
        let access = match call {
            Call::Path(name, operation) => Access::File(self.locate(name, first)?, operation),
            Call::Descriptor(_) if descriptor < 0 => return Ok(()),
            Call::Descriptor(operation) => {
                let path = thread.absolute(descriptor, 0, first)?;
                Access::File(Location { path, follows: false }, operation)
            }
            Call::Open(name) => self.open(name, arguments[name.path + 1] as i32, first)?,
            Call::OpenHow => {
                let [flags, _mode, resolve] = thread.read_words(arguments[2])?;
                if resolve & libc::RESOLVE_IN_ROOT != 0 {
                    return Err(Unreported::Gap(
                        "the step opened a file in another root directory",
                    ));
                }
                self.open(Name::at(0), flags as i32, first)?
            }
            Call::Truncate => {
                let operation = Operation::Write { keeps_contents: arguments[1] != 0 };
                Access::File(self.locate(Name::path(0), first)?, operation)
            }
            Call::Rename { from, to, flags } => Access::Rename {
                from: self.locate(from, first)?,
                to: self.locate(to, second)?,
                existing: match flags.map_or(0, |at| arguments[at] as u32) {
                    libc::RENAME_EXCHANGE => Existing::Exchange,
                    libc::RENAME_NOREPLACE => Existing::Fail,
                    _ => Existing::Replace,
                },
            },
            Call::Link { from, to } => match (self.locate(from, first), self.locate(to, second)?) {
                (Ok(from), to) => Access::Link { from, to },
                // The source has no path, as for an `O_TMPFILE` file, so report a new file.
                (Err(Unreported::Irrelevant), to) => {
                    Access::File(to, Operation::Write { keeps_contents: false })
                }
                (Err(gap), _) => return Err(gap),
            },
            Call::Bind => return socket::bind(self, first, report),
            Call::Listen => Access::Serve { socket: thread.socket(descriptor)? },
            Call::Connect => {
                return socket::contact(self, arguments[1], arguments[2], first, report);
            }
            Call::SendTo => {
                return socket::contact(self, arguments[4], arguments[5], first, report);
            }
            Call::SendMessage => return socket::send(self, 1, first, report),
            Call::SendMessages => return socket::send(self, arguments[2] as u32, first, report),
            Call::IpcGet if arguments[0] as libc::key_t == libc::IPC_PRIVATE => return Ok(()),
            Call::IpcGet | Call::OtherProcess => Access::OtherProcess,
            Call::Sleep => match thread.read_words(arguments[2])? {
                [0, nanoseconds] if nanoseconds < SLEEP_NS_MIN => return Ok(()),
                _ => Access::Sleep,
            },
            Call::RingSetup => return ring::check_setup(self),
            Call::RingEnter => return ring::check_submission(self),
            Call::Ptrace => return Ok(()),
            Call::Unsupported(reason) => return Err(Unreported::Gap(reason)),
        };
        report(access);
        Ok(())
    }

    /// Reads the path that `name` describes.
    pub(crate) fn locate<'a>(
        &self,
        name: Name,
        buffer: &'a mut PathBuffer,
    ) -> Result<Location<'a>> {
        let directory = name.directory.map_or(libc::AT_FDCWD, |at| self.arguments[at] as i32);
        let flags = name.flags.map_or(0, |at| self.arguments[at] as i32);
        let address = self.arguments[name.path];
        let length = if address == 0 { 0 } else { self.thread.read_name(address, buffer)? };
        if length == 0 {
            let allows_empty = flags & libc::AT_EMPTY_PATH != 0;
            let is_reported = match self.call {
                // The file behind the descriptor was already reported when it was opened.
                Call::Path(_, Operation::Stat | Operation::LookUp) if directory >= 0 => false,
                // `futimens` passes a null path.
                Call::Path(_, Operation::SetTimes) if address == 0 => directory >= 0,
                _ => allows_empty,
            };
            if !is_reported {
                return Err(Unreported::Irrelevant);
            }
        }
        let path = self.thread.absolute(directory, length, buffer)?;
        let follows = match name.follows {
            true => flags & libc::AT_SYMLINK_NOFOLLOW == 0,
            false => flags & libc::AT_SYMLINK_FOLLOW != 0,
        };
        let ends_in_slash = path.as_os_str().as_bytes().ends_with(b"/");
        Ok(Location { path, follows: length > 0 && (follows || ends_in_slash) })
    }

    fn open<'a>(&self, name: Name, flags: i32, buffer: &'a mut PathBuffer) -> Result<Access<'a>> {
        let has = |flag| flags & flag == flag;
        let is_new = has(libc::O_CREAT | libc::O_EXCL) && !has(libc::O_PATH);
        let writes = flags & (libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC) != 0;
        let operation = if has(libc::O_TMPFILE) && !has(libc::O_PATH) {
            Operation::LookUp
        } else if has(libc::O_PATH) || has(libc::O_DIRECTORY) {
            // Report a `Stat` now, because a later `fstat` on the descriptor is not reported.
            Operation::Stat
        } else if writes {
            Operation::Write { keeps_contents: !is_new && !has(libc::O_TRUNC) }
        } else {
            Operation::Read
        };
        let name = Name { follows: !is_new && !has(libc::O_NOFOLLOW), ..name };
        Ok(Access::File(self.locate(name, buffer)?, operation))
    }
}
