//! Checks that `hashFiles` does not block the async runtime.

use super::*;

#[tokio::test]
async fn hashing_files_does_not_block_the_runtime() {
    let dir = tempfile::tempdir().unwrap();
    let workspace = Workspace::create(dir.path().join("0"), None).unwrap();
    let large = std::fs::File::create(workspace.dir().join("large")).unwrap();
    large.set_len(256 << 20).unwrap();
    let spec: JobSpec = serde_json::from_value(serde_json::json!({
        "dialect": "", "file": "ci.yml", "key": "job", "name": "job", "source": "",
        "contexts": {}, "env": [], "steps": [], "outputs": [], "timeout_ms": 0,
        "cpu_milli": 0, "memory_mib": 0,
    }))
    .unwrap();
    let none = BTreeMap::new();
    let state = JobState::new(&spec, &workspace, Secrets::default(), &none, &none);
    let contexts = state.contexts(&none, "");
    let hash = |pattern| format!("${{{{ hashFiles('{pattern}') }}}}");
    let text = Text { value: hash("large") + &hash("none"), line: 1, column: 1 };
    let hash = state.evaluate(|state| state.text(&text, &contexts).unwrap_or_default());
    tokio::pin!(hash);
    // The test runtime has one thread, so the second branch runs only if hashing yields.
    tokio::select! {
        biased;
        _ = &mut hash => panic!("nothing else could run meanwhile"),
        () = std::future::ready(()) => (),
    }
    assert_eq!(hash.await.len(), 64);
}
