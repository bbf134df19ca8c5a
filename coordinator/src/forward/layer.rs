//! In front of the services: what only the leader can answer does not reach them on
//! another replica.

use steading_proto::layer::{Answer, Middleware, Next};
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::{Forward, is_the_leaders};

impl Middleware for Forward {
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> Answer {
        if !is_the_leaders(request.uri().path()) || self.leadership.term().is_ok() {
            return Box::pin(next.call(request));
        }
        // Keep the service instance that was polled as ready, and leave a clone in its place.
        let mut ready = std::mem::replace(next, next.clone());
        let forward = self.clone();
        Box::pin(async move {
            match forward.answer(request).await {
                Ok(response) => Ok(response),
                Err(request) => ready.call(request).await,
            }
        })
    }
}
