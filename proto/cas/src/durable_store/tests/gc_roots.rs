//! Tests which blobs a GC root keeps.

use std::collections::BTreeMap;

use super::*;

#[tokio::test]
async fn roots_keep_blobs_of_their_own_digest_function() {
    let backend = Backend::directory();
    let front = backend.coordinator();
    let blob =
        |function, text: &'static str| (digest_of(function, text.as_bytes()), Bytes::from(text));
    let file = reapi::FileNode {
        name: "f".into(),
        digest: Some(reapi_digest(&blob(Sha256, "file").0)),
        ..<_>::default()
    };
    let directory = reapi::Directory { files: vec![file], ..<_>::default() };
    let directory = Bytes::from(prost::Message::encode_to_vec(&directory));
    let tree = digest_of(Sha256, &directory);
    let mut blobs = Vec::from(["layer", "garbage", "file"].map(|text| blob(Sha256, text)));
    blobs.push((tree, directory));
    let digests = Vec::from_iter(blobs.iter().map(|it| it.0));
    front.put_hashed(Sha256, blobs).await.unwrap();
    let own = put(&front, &[b"log", b"layer"]).await;
    let roots = [
        (Sha256, Root::Blob(digests[0])),
        (Sha256, Root::Tree(tree)),
        (Blake3, Root::Blob(own[0])),
    ];
    let roots = BTreeMap::from([(Space::UNDIVIDED, roots.into())]);

    // The first pass selects the candidates, and the second deletes them.
    for _ in 0..2 {
        backdate(backend.dir.path());
        let pass = front.durable_store().unwrap().begin_gc_pass(GcMode::Collect, Duration::MAX);
        let stats = Box::pin(pass.await.unwrap().run(&roots)).await.unwrap();
        assert_eq!(stats[&Space::UNDIVIDED].missing, 0);
    }

    let other = backend.coordinator();
    assert_eq!(other.missing(Sha256, digests.clone()).await.unwrap(), [digests[1]]);
    assert_eq!(other.missing(Blake3, own.clone()).await.unwrap(), [own[1]]);
}

/// Makes every file below `path` older than the collector's grace period.
fn backdate(path: &Path) {
    if path.is_dir() {
        std::fs::read_dir(path).unwrap().for_each(|entry| backdate(&entry.unwrap().path()));
    } else {
        File::open(path)
            .unwrap()
            .set_modified(SystemTime::now() - Duration::from_hours(48))
            .unwrap();
    }
}
