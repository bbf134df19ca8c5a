//! In front of the services: what only the leader can answer does not reach them on
//! another replica.

use steading_proto::layer::{Middleware, Next, ResponseFuture};
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::{LeaderForwarder, requires_leader};

impl Middleware for LeaderForwarder {
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> ResponseFuture {
        if !requires_leader(request.uri().path()) || self.leadership.term().is_ok() {
            return Box::pin(next.call(request));
        }
        // Keep the service instance that was polled as ready, and leave a clone in its place.
        let mut ready = std::mem::replace(next, next.clone());
        let forward = self.clone();
        Box::pin(async move {
            match forward.forward_request(request).await {
                Ok(response) => Ok(response),
                Err(request) => ready.call(request).await,
            }
        })
    }
}
