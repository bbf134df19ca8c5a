//! Observes the paths and socket addresses that a tree of processes uses, without changing what
//! the processes do.
//!
//! The caller binds a Unix socket, starts a [`Session`] on it, and runs the launcher ([`main`]) in
//! place of the program. The launcher installs a seccomp filter and executes the program. Each
//! system call that names a path or an address then waits until an [`Observer`] has seen it.
//!
//! | Modules | Job |
//! | --- | --- |
//! | `launcher`, `handshake`, `session` | Start and end an observation |
//! | `calls`, `filter` | Select the system calls to trap |
//! | `server`, `decode`, `socket`, `ring`, `thread` | Turn notifications into [`Access`] events |
//! | `tracer`, `restart`, `registers` | Keep signals from failing a trapped call with `EINTR` |
//!
//! This crate is not a security boundary. A hostile process can change a path in its memory after
//! the observer has read the path and before the kernel does.

mod access;
mod calls;
mod decode;
mod filter;
mod handshake;
mod launcher;
mod registers;
mod restart;
mod ring;
mod server;
mod session;
mod socket;
mod support;
mod sys;
mod thread;
mod tracer;

pub use access::{Access, Address, Existing, Location, Observer, Operation, Verdict};
pub use handshake::Program;
pub use launcher::{SUB_COMMAND, main};
pub use session::{Finished, Session};
pub use support::support;
