//! General-purpose helpers for blocking work, errors, time, files and randomness. Nothing in this
//! crate is specific to Steading.

mod blocking;
mod causes;
mod clock;
mod files;
mod random;
mod wait;

pub use blocking::{Panicked, blocking, in_place, off_thread};
pub use causes::{causes, format_error_chain};
pub use clock::{now_ms, since_epoch};
pub use files::{
    FileError, check_writable, if_exists, io_error, is_replaced, read_at, read_text,
    read_text_file, replace, replace_durably, try_lock,
};
pub use random::{jittered, random, random_bytes, uuid};
pub use wait::await_or_pending;
