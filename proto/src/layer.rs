//! What stands in front of a server's services, without what tower asks of each layer.

use std::convert::Infallible;
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{Request, Response};
use tower::{Layer, Service};

/// What comes of a call. One that fails has its status in it.
pub type Answer = BoxFuture<Response<Body>, Infallible>;

/// Sees each call before the services do.
pub trait Middleware: Clone {
    /// Answers it, or has `next` do so, which is ready.
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> Answer;
}

/// The services behind a [`Middleware`].
pub trait Next:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
    + Clone
    + Send
    + 'static
{
}

impl<S> Next for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static
{
}

/// A [`Middleware`] as a layer.
#[derive(Clone, Debug)]
pub struct InFront<M>(pub M);

/// Services with a [`Middleware`] in front of them.
#[derive(Clone, Debug)]
pub struct Behind<M, S>(M, S);

impl<M: Middleware, S> Layer<S> for InFront<M> {
    type Service = Behind<M, S>;

    fn layer(&self, services: S) -> Behind<M, S> {
        Behind(self.0.clone(), services)
    }
}

impl<M: Middleware, S: Next> Service<Request<Body>> for Behind<M, S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.1.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Answer {
        self.0.call(request, &mut self.1)
    }
}
