//! Tests the client and server sides of compression against each other and against tonic's
//! built-in compression.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame};
use proptest::prelude::*;
use steading_proto::bytestream::WriteRequest;
use steading_proto::middleware::MiddlewareLayer;
use tonic::Streaming;
use tonic::codec::{CompressionEncoding, EncodeBody};
use tonic_prost::{ProstDecoder, ProstEncoder};
use tower::{Layer as _, ServiceExt as _, service_fn};

use super::body::{PLAIN_BYTES_MAX, RATIO_MAX};
use super::*;

const WRITE: &str = "/google.bytestream.ByteStream/Write";
const READ: &str = "/google.bytestream.ByteStream/Read";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn messages_round_trip_regardless_of_frame_boundaries(
        sizes in prop::collection::vec((size(), size()), 0..5),
        cuts in prop::collection::vec(size(), 0..20),
    ) {
        let messages = sizes.iter().map(|(a, b)| framed(0, &[text(*a), noise(*b)].concat()));
        let plain = Bytes::from(Vec::from_iter(messages).concat());
        let back = tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
            let sent = all(transformed(cut(plain.clone(), &cuts), Transform::Compress(ThroughputMeter::default()))).await?;
            all(transformed(cut(sent, &cuts), Transform::Decompress)).await
        });
        prop_assert!(back.unwrap() == plain);
    }
}

#[tokio::test]
async fn only_compressible_messages_are_compressed() {
    let sent = async |it: &[u8]| {
        all(transformed(cut(framed(0, it), &[]), Transform::Compress(ThroughputMeter::default())))
            .await
            .unwrap()
    };
    assert!(sent(&text(1 << 20)).await.len() < 1 << 17);
    assert!(sent(&[noise(1 << 19), text(1 << 19)].concat()).await.len() < 5 << 17);
    assert!(sent(&vec![0; 1 << 20]).await.len() >= (1 << 20) / RATIO_MAX);
    for plain in [noise(1 << 20), noise(9_000), text(900), text(PLAIN_BYTES_MAX + 1)] {
        assert!(sent(&plain).await == framed(0, &plain), "{}", plain.len());
    }
    assert!(
        transformed(Body::empty(), Transform::Compress(ThroughputMeter::default())).is_end_stream()
    );
}

#[tokio::test(start_paused = true)]
async fn nothing_is_compressed_while_the_link_is_fast() {
    let (pace, plain) =
        (ThroughputMeter::default(), framed(0, &[noise(1 << 20), text(1 << 20)].concat()));
    let shrinks = async |leaves_in_ms| {
        let sent =
            transformed(cut(plain.clone(), &[]), Transform::Compress(pace.clone())).collect().await;
        tokio::time::advance(Duration::from_millis(leaves_in_ms)).await;
        sent.unwrap().to_bytes() != plain
    };
    for (ms, want) in [(1, true), (1, true), (1, false), (500, false), (1, true)] {
        assert_eq!(shrinks(ms).await, want);
    }
    for _ in 0..20 {
        shrinks(1).await;
    }
    assert!(!shrinks(1).await);
}

#[tokio::test]
async fn tonic_reads_ours_and_we_read_tonics() {
    let zstd = Some(CompressionEncoding::Zstd);
    let said = [[text(99_000), noise(9_000)].concat(), noise(99_000), text(9), vec![0; 1 << 20]]
        .map(|data| WriteRequest { data, ..<_>::default() });
    for (writes, change, reads) in [
        (None, Transform::Compress(ThroughputMeter::default()), zstd),
        (zstd, Transform::Decompress, None),
    ] {
        // The last message is highly compressible. Our receiver rejects a message that expands too
        // much, and tonic does not pad such a message as our sender does. Skip that message when
        // tonic is the sender.
        let said = said[..said.len() - usize::from(writes.is_some())].to_vec();
        let messages = tokio_stream::iter(said.clone().into_iter().map(Ok));
        let body = EncodeBody::new_client(ProstEncoder::default(), messages, writes, None);
        let body = transformed(Body::new(body), change);
        let mut heard = Streaming::new_request(ProstDecoder::default(), body, reads, None);
        for message in said.iter().map(Some).chain([None]) {
            assert!(heard.message().await.unwrap().as_ref() == message);
        }
    }
}

#[tokio::test]
async fn truncated_oversized_or_invalid_message_is_rejected() {
    let refused =
        async |it| all(transformed(cut(it, &[]), Transform::Decompress)).await.unwrap_err().code();
    let [long, dense] = [noise(PLAIN_BYTES_MAX + 1), text(9_000)]
        .map(|it| framed(1, &zstd::bulk::compress(&it, 1).unwrap()));
    assert_eq!(refused(dense).await, Code::InvalidArgument);
    assert_eq!(refused(long.clone()).await, Code::InvalidArgument);
    assert_eq!(refused(framed(1, b"plain")).await, Code::InvalidArgument);
    assert_eq!(refused(Bytes::from_static(&[0, 9, 0, 0, 0])).await, Code::OutOfRange);
    assert_eq!(refused(long.slice(..3)).await, Code::Unavailable);
    assert_eq!(refused(long.slice(..9)).await, Code::Unavailable);

    let why = Status::aborted("").into_http::<()>().into_parts().0.headers;
    let ended = cut(long.slice(..9), &[]).with_trailers(std::future::ready(Some(Ok(why.clone()))));
    let passed = transformed(Body::new(ended), Transform::Decompress).collect().await.unwrap();
    assert_eq!(passed.trailers(), Some(&why));
    assert_eq!(passed.to_bytes(), "");
}

#[tokio::test]
async fn client_compresses_only_while_the_endpoint_offers_zstd() {
    let (client, tls, socket) = (Client::default(), true, false);
    assert_eq!(shrinks(&client, WRITE, tls).await, Ok([false, false]));
    assert_eq!(shrinks(&client, WRITE, tls).await, Ok([true, false]));
    assert_eq!(shrinks(&client, READ, tls).await, Ok([false, true]));
    assert_eq!(shrinks(&client, "/steading.v1.Agents/Session", tls).await, Ok([false, false]));
    assert_eq!(shrinks(&client, READ, socket).await, Ok([false, false]));
    assert_eq!(shrinks(&client, WRITE, socket).await, Ok([false, false]));
}

#[tokio::test]
async fn upload_can_be_retried_after_failover_to_an_endpoint_without_zstd() {
    let (client, tls, socket) = (Client::default(), true, false);
    shrinks(&client, READ, tls).await.unwrap();
    assert_eq!(shrinks(&client, WRITE, socket).await, Err(Code::Unavailable));
    assert_eq!(shrinks(&client, WRITE, socket).await, Ok([false, false]));
    shrinks(&client, READ, tls).await.unwrap();
    assert_eq!(shrinks(&client, WRITE, tls).await, Ok([true, false]));
}

#[tokio::test]
async fn zstd_is_used_only_on_request_and_on_authenticated_methods() {
    let (server, plain) = (
        MiddlewareLayer(CompressionMiddleware { is_enabled: true }).layer(service_fn(echo)),
        framed(0, &text(9_000)),
    );
    let ask = async |path, header, value| {
        let request = Request::post(path).header(header, value).body(cut(plain.clone(), &[]));
        server.clone().oneshot(request.unwrap()).await.unwrap()
    };
    assert!(all(ask(READ, ACCEPTED, "gzip").await.into_body()).await.unwrap() == plain);
    assert!(all(ask(READ, ACCEPTED, "gzip, zstd").await.into_body()).await.unwrap() != plain);
    let refused = ask("/steading.v1.Join/Write", ENCODING, "zstd").await;
    assert_eq!(Status::from_header_map(refused.headers()).unwrap().code(), Code::Unimplemented);
}

/// Returns whether the request and the response were compressed.
async fn shrinks(client: &Client, path: &str, is_enabled: bool) -> Result<[bool; 2], Code> {
    let plain = framed(0, &text(9_000));
    let line = |request: Request<Body>| async move {
        let (head, body) = request.into_parts();
        let up = all(body).await?;
        let request = Request::from_parts(head, cut(up.clone(), &[]));
        let Ok(answer) = MiddlewareLayer(CompressionMiddleware { is_enabled })
            .layer(service_fn(echo))
            .oneshot(request)
            .await;
        let (mut head, body) = answer.into_parts();
        let down = all(body).await?;
        head.extensions.insert([up.len(), down.len()]);
        Ok::<_, Status>(Response::from_parts(head, cut(down, &[])))
    };
    let request = Request::post(path).body(cut(plain.clone(), &[])).unwrap();
    let (head, body) = client.call(request, line).await.unwrap().into_parts();
    Status::from_header_map(&head.headers).map_or(Ok(()), |it| Err(it.code()))?;
    assert!(all(body).await.unwrap() == plain);
    Ok(head.extensions.get::<[usize; 2]>().unwrap().map(|it| it < plain.len()))
}

/// Echoes the request. Like tonic's services, it rejects a compressed request.
async fn echo(request: Request<Body>) -> Result<Response<Body>, Infallible> {
    Ok(match request.headers().contains_key(ENCODING) {
        true => Status::unimplemented("").into_http(),
        false => Response::new(request.into_body()),
    })
}

fn size() -> impl Strategy<Value = usize> {
    prop_oneof![0..9_usize, 0..99_000_usize]
}

fn text(bytes: usize) -> Vec<u8> {
    b"test tree::walk ... ok\n".repeat(bytes / 8 + 1)[..bytes].to_vec()
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    noise
}

fn framed(flag: u8, message: &[u8]) -> Bytes {
    [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat().into()
}

fn cut(mut bytes: Bytes, cuts: &[usize]) -> Body {
    let mut frames = Vec::from_iter(cuts.iter().map(|it| bytes.split_to(bytes.len().min(*it))));
    frames.push(bytes);
    let frames = frames.into_iter().map(Frame::data).map(Ok::<_, Status>);
    Body::new(StreamBody::new(futures_util::stream::iter(frames)))
}

async fn all(body: Body) -> Result<Bytes, Status> {
    Ok(body.collect().await?.to_bytes())
}
