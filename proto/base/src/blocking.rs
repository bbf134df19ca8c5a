//! Runs disk I/O and long computations away from the async worker threads that serve the network.
//!
//! Closures and results are boxed, so that tokio's task machinery is compiled once in this crate
//! instead of once per closure.

use std::any::Any;

use tokio::task::{JoinError, JoinHandle};

type Boxed = Box<dyn Any + Send>;
type Work = Box<dyn FnOnce() -> Boxed + Send>;

/// The blocking task panicked, or the runtime is shutting down. The panic message has already been
/// logged.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("a worker thread panicked")]
pub struct Panicked;

/// Runs `work` on tokio's blocking pool. The work starts when the future is first polled, and runs
/// to completion even if the future is dropped.
///
/// # Errors
///
/// Returns [`Panicked`] if the work panics.
pub fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, Panicked>> + Send {
    or_error(Box::new(|| Box::new(work())))
}

/// Like [`blocking`], but propagates a panic to the caller.
pub fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> + Send {
    or_panic(Box::new(|| Box::new(work())))
}

async fn or_error<T: 'static>(work: Work) -> Result<T, Panicked> {
    spawn(work).await.map(unbox).map_err(|_| Panicked)
}

async fn or_panic<T: 'static>(work: Work) -> T {
    match spawn(work).await.map_err(JoinError::try_into_panic) {
        Ok(result) => unbox(result),
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The task is cancelled only when the runtime shuts down, which also drops this future.
        Err(Err(_)) => std::future::pending().await,
    }
}

#[inline(never)]
fn spawn(work: Work) -> JoinHandle<Boxed> {
    tokio::task::spawn_blocking(work)
}

fn unbox<T: 'static>(result: Boxed) -> T {
    *result.downcast().expect("it is what the work gave")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn blocking_work_returns_its_result_or_reports_a_panic() {
        assert_eq!(blocking(|| 7).await.unwrap(), 7);
        assert_eq!(off_thread(|| "seven").await, "seven");
        assert!(blocking::<()>(|| panic!("on purpose")).await.is_err());
    }

    #[tokio::test]
    #[should_panic(expected = "on purpose")]
    async fn off_thread_propagates_a_panic() {
        off_thread::<()>(|| panic!("on purpose")).await;
    }
}
