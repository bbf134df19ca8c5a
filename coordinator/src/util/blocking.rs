//! Runs blocking I/O and long computations outside the async runtime's worker threads.

use std::panic::resume_unwind;
use std::thread;

use tonic::Status;

/// Nice value for long computations. Under contention, other threads get about 90% of the CPU.
const LOW_PRIORITY_NICE: i32 = 10;

/// Runs `work` on the blocking thread pool.
///
/// # Errors
///
/// `INTERNAL` if `work` panics or the process is shutting down.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = steading_base::blocking(work).await;
    done.map_err(|error| Status::internal(format!("internal task did not finish: {error}")))
}

/// Runs `compute` on a low-priority thread, so that an expensive request does not delay others.
/// Blocks until `compute` returns.
pub(crate) fn at_low_priority<T: Send>(compute: impl FnOnce() -> T + Send) -> T {
    let mut compute = Some(compute);
    let computed = thread::scope(|scope| {
        let compute = &mut compute;
        let give_way = move || {
            // The nice value applies only to this thread. If the call is not permitted, continue at
            // normal priority.
            let _ = rustix::process::nice(LOW_PRIORITY_NICE);
            compute.take().map(|compute| compute())
        };
        let started =
            thread::Builder::new().name("planner".to_owned()).spawn_scoped(scope, give_way);
        started.ok().map(|thread| thread.join())
    });
    match (computed, compute) {
        (Some(Ok(Some(computed))), _) => computed,
        (Some(Err(panic)), _) => resume_unwind(panic),
        // The thread could not be spawned, so compute on this one.
        (_, compute) => compute.expect("no thread took it")(),
    }
}
