//! Tests a client that resumes an upload before the server has noticed the broken connection.

use std::time::Duration;

use tokio_stream::wrappers::ReceiverStream;

use super::*;

#[tokio::test]
async fn resumed_upload_takes_over_from_a_call_that_is_still_open() {
    let farm = Farm::start().await;
    let digest = digest_of(Blake3, b"one two");
    let name = format!("uploads/u/blobs/blake3/{digest}");
    let (old, messages) = tokio::sync::mpsc::channel(1);
    let mut client = ByteStreamClient::new(farm.channel.clone());
    let comes_back = async {
        let (resource_name, data) = (name.clone(), b"one".to_vec());
        old.send(WriteRequest { resource_name, data, ..<_>::default() }).await.unwrap();
        while farm.status(&name).await != (3, false) {}
        assert_eq!(farm.write(&name, b"two", 4).await.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(farm.write(&name, b" two", 3).await.unwrap(), 7);
        drop(old);
    };
    let both = async { tokio::join!(client.write(ReceiverStream::new(messages)), comes_back) };
    let (ended, ()) = tokio::time::timeout(Duration::from_secs(60), both).await.unwrap();
    assert_eq!(ended.unwrap_err().code(), Code::Aborted);
    assert!(farm.store.contains(Blake3, &digest));
}
