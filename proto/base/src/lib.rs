//! General-purpose helpers for backoff, blocking work, errors, time, files and randomness. Nothing
//! in this crate is specific to Steading.

mod backoff;
mod blocking;
mod clock;
mod error_chain;
mod files;
mod optional_future;
mod random;

pub use backoff::Backoff;
pub use blocking::{Panicked, blocking, off_thread};
pub use clock::{now_ms, since_epoch};
pub use error_chain::{causes, format_error_chain};
pub use files::{
    FileError, check_writable, if_exists, io_error, is_replaced, read_at, read_text,
    read_text_file, replace, replace_durably, try_lock,
};
pub use optional_future::await_or_pending;
pub use random::{jittered, random, random_bytes, uuid};
