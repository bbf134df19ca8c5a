//! What every program here asks of its machine. Knows nothing of farms.

mod blocking;

pub use blocking::{Panicked, blocking, off_thread};
