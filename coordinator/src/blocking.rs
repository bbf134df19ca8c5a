//! Work that blocks on the disk or computes for long, off the async threads.

use std::panic::resume_unwind;
use std::thread;

use tonic::Status;

/// How far a thread that computes for long gives way to all others: these get nine parts of ten of a
/// processor that both want.
const GIVES_WAY: i32 = 10;

/// Runs `work` on a thread that may block.
///
/// # Errors
///
/// INTERNAL where it panicked, or the process is stopping.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    let done = steading_base::blocking(work).await;
    done.map_err(|error| Status::internal(format!("internal task did not finish: {error}")))
}

/// Computes on a thread that gives way to all others, so that who asks for much holds up nobody
/// else. Blocks.
pub(crate) fn giving_way<T: Send>(compute: impl FnOnce() -> T + Send) -> T {
    let mut compute = Some(compute);
    let computed = thread::scope(|scope| {
        let compute = &mut compute;
        let give_way = move || {
            // It is this thread's alone. Where that is barred, it computes all the same.
            let _ = rustix::process::nice(GIVES_WAY);
            compute.take().map(|compute| compute())
        };
        let started =
            thread::Builder::new().name("planner".to_owned()).spawn_scoped(scope, give_way);
        started.ok().map(|thread| thread.join())
    });
    match (computed, compute) {
        (Some(Ok(Some(computed))), _) => computed,
        (Some(Err(panic)), _) => resume_unwind(panic),
        // There can be no more threads.
        (_, compute) => compute.expect("no thread took it")(),
    }
}
