//! Tests the limits on repeated fields, which take far more memory when decoded than on the wire.

use steading_proto::reapi::action_cache_client::ActionCacheClient;

use super::*;

#[tokio::test]
async fn request_with_too_many_entries_is_rejected() {
    let farm = Farm::start().await;
    let requests = vec![<_>::default(); 262_145];
    let batch = reapi::BatchUpdateBlobsRequest { requests, ..<_>::default() };
    let output_symlinks = vec![<_>::default(); 262_145];
    let action_result = Some(reapi::ActionResult { output_symlinks, ..<_>::default() });
    let result = reapi::UpdateActionResultRequest { action_result, ..<_>::default() };
    for refused in [
        farm.cas().batch_update_blobs(batch).await.map(drop).unwrap_err(),
        ActionCacheClient::new(farm.channel.clone())
            .update_action_result(result)
            .await
            .unwrap_err(),
    ] {
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains("more than 262144 entries"), "{refused}");
    }
}

#[test]
fn symlinks_count_toward_the_directory_entry_limit() {
    let one = reapi::Directory { symlinks: vec![<_>::default()], ..<_>::default() };
    let bytes = one.encode_to_vec().repeat(524_289);
    let refused = tree::decode_directory(&digest_of(Blake3, &bytes), &bytes).unwrap_err();
    assert!(refused.to_string().contains("more than 524288 entries"), "{refused}");
}

#[tokio::test]
async fn properties_count_towards_the_size_of_a_tree() {
    let farm = Farm::start().await;
    let properties = vec![<_>::default(); tree::ENTRIES_MAX / 100];
    let node_properties = Some(reapi::NodeProperties { properties, ..<_>::default() });
    let folder = reapi::Directory { node_properties, ..<_>::default() };
    let digest = farm.store.put(Blake3, &folder.encode_to_vec()).unwrap();
    let mut reader = tree::TreeReader::new(&farm.store, Blake3);
    assert_eq!((0..200).take_while(|_| reader.read(&digest).is_ok()).count(), 100);
}
