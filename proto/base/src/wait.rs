//! Waiting for what may not be there.

/// What the future gives; never anything where there is none.
pub async fn if_any<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}
