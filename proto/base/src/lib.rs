//! What every program here asks of its machine. Knows nothing of farms.

mod blocking;
mod clock;
mod random;

pub use blocking::{Panicked, blocking, off_thread};
pub use clock::{now_ms, since_epoch};
pub use random::{random, random_bytes, uuid};
