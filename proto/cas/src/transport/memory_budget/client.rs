//! The client side of the memory budget.
//!
//! After a recent rejection, a client sends only the length prefix of a large message and waits
//! briefly for another rejection before sending the rest, like HTTP's `Expect: 100-continue`.
//! Otherwise rejected uploads would take bandwidth from admitted uploads.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tower::{Service, ServiceExt as _};

use super::middleware::PrefixParser;
use super::{BUSY, COPIES, LIGHT_BYTES_MAX};
use crate::transport::message_buffers::PREFIX_BYTES;

/// How long a rejection is remembered. This exceeds the interval between two retries.
const BUSY_FOR: Duration = Duration::from_secs(6);

/// How long to wait for a rejection after sending the length prefix. If the rejection arrives
/// later, the bytes sent in the meantime are wasted.
const REFUSAL_WAIT: Duration = Duration::from_millis(300);

/// Records when the server last rejected a call as busy. Clones share the record.
#[derive(Clone, Debug, Default)]
pub(crate) struct BusyTracker(Arc<Mutex<Option<Instant>>>);

impl BusyTracker {
    pub(crate) fn was_recently_busy(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < BUSY_FOR)
    }

    pub(crate) async fn call<S: Service<Request<Body>, Response = Response<Body>>>(
        self,
        server: S,
        request: Request<Body>,
    ) -> Result<Response<Body>, S::Error> {
        let request =
            if self.was_recently_busy() { request.map(delay_after_prefix) } else { request };
        let answer = server.oneshot(request).await?;
        if answer.headers().contains_key(BUSY) {
            *self.0.lock() = Some(Instant::now());
        }
        Ok(answer)
    }
}

fn delay_after_prefix(mut body: Body) -> Body {
    let frames = async move {
        let mut first = body.frame().await;
        let data = first.as_mut().and_then(|it| it.as_mut().ok()?.data_mut());
        let heavy = data.filter(|it| {
            COPIES * PrefixParser::default().largest_length_in(it) as u64 > LIGHT_BYTES_MAX
        });
        let behind =
            stream::iter(heavy.map(|it| it.split_off(PREFIX_BYTES))).filter_map(|rest| async {
                sleep(REFUSAL_WAIT).await;
                (!rest.is_empty()).then(|| Ok(Frame::data(rest)))
            });
        stream::iter(first).chain(behind).chain(BodyStream::new(body))
    };
    Body::new(StreamBody::new(stream::once(frames).flatten()))
}
