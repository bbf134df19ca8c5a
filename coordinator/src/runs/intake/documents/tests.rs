//! Tests that a parsed workflow is reused only for identical texts in the same project.

use steading_cas::{ActionCache, Store, StoreOptions};

use super::*;

#[test]
fn workflow_cache_misses_for_changed_text_or_another_project() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions { bytes_max: 1 << 20, durable: false };
    let store = Store::open(dir.path(), options).unwrap();
    let front = TieredStore::new(store.clone(), ActionCache::open(&store).unwrap(), None);
    let sealer = Sealer::open(&dir.path().join("key")).unwrap();
    let documents = Arc::new(Documents::new(front, sealer, None));
    let text = "on: push\njobs: {a: {runs-on: x, steps: [{run: make}]}}";
    let read = |project: u64, change: fn(&mut Submission)| {
        let (file, pipeline) = ("ci.yml".to_owned(), text.to_owned());
        let mut submission = Submission { file, pipeline, ..Submission::default() };
        change(&mut submission);
        documents.of(Space::from_number(project)).parse(submission).unwrap().pipeline
    };
    let first = read(1, |_| ());
    assert!(Arc::ptr_eq(&first, &read(1, |it| it.sha = "another commit".to_owned())));
    let others = [
        read(2, |_| ()),
        read(1, |it| it.file.insert(0, 'x')),
        read(1, |it| it.pipeline.push('\n')),
        read(1, |it| it.cache = true),
        read(1, |it| it.overlay = Some("{}".to_owned())),
        read(1, |it| drop(it.called.insert("b.yml".to_owned(), String::new()))),
    ];
    assert!(others.iter().all(|other| !Arc::ptr_eq(&first, other)));
    assert!(first.cache.is_none() && read(1, |it| it.cache = true).cache.is_some());
    let large_by_aliases = |it: &mut Submission| {
        let steps = format!("&a {{run: {}}}{}", "x".repeat(10_000), ", *a".repeat(300));
        it.pipeline = it.pipeline.replace("{run: make}", &steps);
    };
    assert!(!Arc::ptr_eq(&read(1, large_by_aliases), &read(1, large_by_aliases)), "is kept");
}
