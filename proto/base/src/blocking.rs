//! Work that waits for the disk or computes for long, off the threads that serve the network.
//!
//! Work and result are boxed, so that the machinery of a task is compiled once, here, and not
//! once for each closure.

use std::any::Any;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, JoinHandle};

type Boxed = Box<dyn Any + Send>;
type Work = Box<dyn FnOnce() -> Boxed + Send>;

/// The thread that did the work panicked, and said why where panics are logged; or the process is
/// stopping.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("a worker thread panicked")]
pub struct Panicked;

/// Runs `work` on a thread where it may block, from the first poll on, and to its end even where
/// the future is dropped.
///
/// # Errors
///
/// [`Panicked`].
pub fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, Panicked>> + Send {
    or_error(Box::new(|| Box::new(work())))
}

/// As [`blocking`], but a panic of the work is the caller's.
pub fn off_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> + Send {
    or_panic(Box::new(|| Box::new(work())))
}

/// As [`off_thread`], but the task keeps its thread, and the other tasks move: a row of short works changes threads once,
/// and not twice for each. What else this task waits for stands still meanwhile.
pub async fn in_place<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => off_thread(work).await,
    }
}

async fn or_error<T: 'static>(work: Work) -> Result<T, Panicked> {
    spawn(work).await.map(unbox).map_err(|_| Panicked)
}

async fn or_panic<T: 'static>(work: Work) -> T {
    match spawn(work).await.map_err(JoinError::try_into_panic) {
        Ok(result) => unbox(result),
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // Only when the runtime is going down, and this future with it.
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
    use std::time::Duration;

    use tokio::task::JoinSet;

    use super::*;

    #[tokio::test]
    async fn work_gives_its_result_or_is_said_to_have_panicked() {
        assert_eq!(blocking(|| 7).await.unwrap(), 7);
        assert_eq!(off_thread(|| "seven").await, "seven");
        assert_eq!(in_place(|| 7).await, 7, "in a runtime of one thread");
        assert!(blocking::<()>(|| panic!("on purpose")).await.is_err());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn work_in_place_keeps_its_thread_while_other_tasks_go_on() {
        let task = async {
            let (here, (say, hear)) =
                (std::thread::current().id(), std::sync::mpsc::sync_channel(1));
            let _other = JoinSet::from_iter([async move { say.send(()) }]);
            let work =
                move || (hear.recv_timeout(Duration::from_secs(60)), std::thread::current().id());
            assert_eq!(in_place(work).await, (Ok(()), here));
        };
        JoinSet::from_iter([task]).join_all().await;
    }

    #[tokio::test]
    #[should_panic(expected = "on purpose")]
    async fn a_panic_off_thread_is_the_callers() {
        off_thread::<()>(|| panic!("on purpose")).await;
    }
}
