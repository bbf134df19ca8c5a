//! Awaits optional futures.

/// Awaits the future if there is one, and otherwise stays pending forever.
pub async fn await_or_pending<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
