//! Spreads work on many files across a few scoped threads.

use std::panic::resume_unwind;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// More threads than this only contend for locks in the file system.
const THREADS_MAX: usize = 4;

/// Returns the number of threads worth using for files in the page cache.
pub fn file_thread_count() -> usize {
    // Cache the core count, because querying it reads several files.
    static CORES: LazyLock<usize> =
        LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from));
    THREADS_MAX.min(*CORES)
}

/// Runs `work` on `count` threads, including the current thread, and returns each thread's result.
///
/// Fewer threads run if spawning fails, so `work` must pull its tasks from a shared queue.
pub fn run_on_threads<T: Send>(count: usize, work: impl Fn() -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let start = |_| thread::Builder::new().spawn_scoped(scope, &work).ok();
        let others = Vec::from_iter((1..count).map_while(start));
        let ends = others.into_iter().map(|it| it.join().unwrap_or_else(|it| resume_unwind(it)));
        [work()].into_iter().chain(ends).collect()
    })
}

/// Applies `work` to every item in parallel and returns the results in order. Up to `count` threads
/// each take `chunk_size` items at a time.
pub fn map<I: Sync, T: Send>(
    items: &[I],
    (count, chunk_size): (usize, usize),
    work: impl Fn(&I) -> T + Sync,
) -> Vec<T> {
    if items.len() <= chunk_size {
        return items.iter().map(work).collect();
    }
    let next = AtomicUsize::new(0);
    let take = || {
        let number = next.fetch_add(1, Ordering::Relaxed);
        Some((number, Vec::from_iter(items.chunks(chunk_size).nth(number)?.iter().map(&work))))
    };
    let count = count.min(items.len().div_ceil(chunk_size));
    let parts = run_on_threads(count, || Vec::from_iter(std::iter::from_fn(take)));
    let mut parts = Vec::from_iter(parts.into_iter().flatten());
    parts.sort_unstable_by_key(|(number, _)| *number);
    parts.into_iter().flat_map(|(_, part)| part).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn items_keep_their_order_though_threads_take_turns() {
        let (items, both) = (Vec::from_iter(0..40), Barrier::new(2));
        // The barrier forces the two threads to alternate.
        assert_eq!(map(&items, (2, 5), |item| (both.wait(), *item).1), items);
        for count in [0, 1, 3, 4, 39] {
            assert_eq!(map(&items[..count], (4, 3), |item| *item), items[..count]);
        }
    }

    #[test]
    #[should_panic(expected = "on purpose")]
    fn a_panic_of_another_thread_is_the_callers() {
        let caller = thread::current().id();
        run_on_threads(2, || assert!(thread::current().id() == caller, "on purpose"));
    }
}
