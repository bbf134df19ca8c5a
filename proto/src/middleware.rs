//! A small middleware trait for gRPC servers, which avoids writing tower's `Layer` and `Service`
//! boilerplate for each middleware.

use std::convert::Infallible;
use std::task::{Context, Poll};

use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{Request, Response};
use tower::{Layer, Service};

/// The future response to a call. A failed call is a response with an error status.
pub type ResponseFuture = BoxFuture<Response<Body>, Infallible>;

/// Intercepts each call before it reaches the services.
pub trait Middleware: Clone {
    /// Responds to `request` directly or forwards it to `next`, which is already ready.
    fn call(&self, request: Request<Body>, next: &mut impl Next) -> ResponseFuture;
}

/// The inner services that a [`Middleware`] forwards calls to.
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

/// Adapts a [`Middleware`] into a tower `Layer`.
#[derive(Clone, Debug)]
pub struct MiddlewareLayer<M>(pub M);

/// A tower `Service` that wraps the inner services in a [`Middleware`].
#[derive(Clone, Debug)]
pub struct MiddlewareService<M, S>(M, S);

impl<M: Middleware, S> Layer<S> for MiddlewareLayer<M> {
    type Service = MiddlewareService<M, S>;

    fn layer(&self, services: S) -> MiddlewareService<M, S> {
        MiddlewareService(self.0.clone(), services)
    }
}

impl<M: Middleware, S: Next> Service<Request<Body>> for MiddlewareService<M, S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.1.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        self.0.call(request, &mut self.1)
    }
}
