//! Tests for the refs and payloads of synthetic events, using real Git repositories.

use super::*;

#[test]
fn commit_is_read_identically_via_branch_and_revision() {
    let dir = repository();
    let dir = dir.path();
    let signature = "\ngpgsig -----BEGIN SSH SIGNATURE-----\n -----END SSH SIGNATURE-----\n\n";
    let signed = git(dir, &["cat-file", "commit", "HEAD"]).unwrap().replacen("\n\n", signature, 1);
    std::fs::write(dir.join("signed"), signed).unwrap();
    let id = git(dir, &["hash-object", "-w", "-t", "commit", "signed"]).unwrap();
    run_git_commands(dir, &format!("update-ref HEAD {}", id.trim()));
    run_git_commands(dir, "config log.showSignature true; config i18n.logOutputEncoding latin1");
    let head = GitInfo::read(dir, "", "origin").head.unwrap();
    assert_eq!([&head["id"], &head["message"]], [id.trim(), "café\n\nmore"]);
    assert_eq!(GitInfo::read(dir, "HEAD", "origin").head, Some(head));
}

#[test]
fn the_default_branch_and_a_tag_that_is_checked_out_are_found() {
    let dir = repository();
    for (commands, default, want) in [
        ("branch main/fix; tag -am v v1", "master", None),
        ("branch -m topic; update-ref refs/remotes/origin/main HEAD", "main", None),
        ("checkout v1", "main", Some("refs/tags/v1")),
        ("commit --allow-empty -m two", "main", None),
    ] {
        run_git_commands(dir.path(), commands);
        assert_eq!(
            GitInfo::read(dir.path(), "", "origin").default_branch.unwrap(),
            default,
            "{commands}"
        );
        assert_eq!(tag(dir.path(), "").as_deref(), want, "{commands}");
    }
}

#[test]
fn push_starts_at_remote_branch_and_pull_request_at_default_branch() {
    let dir = repository();
    let id = || git(dir.path(), &["rev-parse", "HEAD"]).unwrap().trim().to_owned();
    let played = |name: &str, r#ref: &str| {
        let (event_name, r#ref) = (name.to_owned(), r#ref.to_owned());
        payload(
            &v1::SubmitRequest { event_name, r#ref, ..Default::default() },
            GitInfo::read(dir.path(), "", "origin"),
            &[],
        )
    };
    let before = |r#ref| played("push", r#ref)["before"].clone();
    let base = id();
    run_git_commands(
        dir.path(),
        "update-ref refs/remotes/origin/master HEAD; commit --allow-empty -m unpushed",
    );
    run_git_commands(
        dir.path(),
        "checkout -b a; commit --allow-empty -m two; update-ref refs/remotes/origin/a HEAD",
    );
    assert_eq!(before("refs/heads/a"), NULL_SHA, "nobody knows where it was before");
    let pushed = id();
    run_git_commands(dir.path(), "commit --allow-empty -m three");
    assert_eq!([before("refs/heads/a"), before("refs/tags/v1")], [&pushed, NULL_SHA]);
    assert_eq!(played("pull_request", "")["pull_request"]["base"]["sha"], base);
    let is_in_base =
        |commit: &str| GitInfo::read(dir.path(), "", "origin").is_in_base(dir.path(), commit);
    assert!(is_in_base(&base) && !is_in_base(&pushed));
    run_git_commands(dir.path(), "commit --allow-empty -m four");
    let messages = |r#ref| {
        let commits = played("push", r#ref)["commits"].as_array().unwrap().clone();
        Value::from_iter(commits.iter().map(|it| it["message"].clone()))
    };
    assert_eq!(messages("refs/heads/a"), json!(["three", "four"]));
    assert_eq!(messages("refs/tags/v1"), json!(["four"]));
    run_git_commands(dir.path(), "reset --hard HEAD~3");
    assert_eq!(before("refs/heads/a"), NULL_SHA, "origin is ahead");
}

#[test]
fn a_push_and_a_release_name_their_ref() {
    assert_eq!(payload_ref("push", br#"{"ref":"refs/tags/v1"}"#).unwrap(), "refs/tags/v1");
    assert_eq!(payload_ref("release", br#"{"release":{"tag_name":"v"}}"#).unwrap(), "refs/tags/v");
}

#[test]
fn refs_and_branch_filters_use_the_payload() {
    let queue = r#"{"merge_group":{"head_ref":"refs/heads/q","base_ref":"refs/heads/main"}}"#;
    assert_eq!(payload_ref("merge_group", queue.as_bytes()).unwrap(), "refs/heads/q");
    assert_eq!(payload_ref("create", br#"{"ref":"v","ref_type":"tag"}"#).unwrap(), "refs/tags/v");
    let text =
        "on: {merge_group: {branches: [main]}, workflow_run: {workflows: [a], branches: [main]}}
jobs: {a: {runs-on: x, steps: []}}";
    let parsed =
        steading_workflow::parse_with("ci.yml", text.as_bytes(), None, &Default::default());
    let on = parsed.unwrap().pipeline.on;
    for (name, payload, here, starts) in [
        ("merge_group", queue, "topic", true),
        ("workflow_run", r#"{"workflow_run":{"head_branch":"main"}}"#, "topic", true),
        ("workflow_run", r#"{"workflow_run":{"head_branch":"topic"}}"#, "main", false),
    ] {
        let request = v1::SubmitRequest {
            event_name: name.to_owned(),
            r#ref: format!("refs/heads/{here}"),
            ..Default::default()
        };
        assert_eq!(
            trigger_mismatch(&request, payload.as_bytes(), &on, None).is_none(),
            starts,
            "{payload}"
        );
    }
}

#[test]
fn open_pull_request_uses_its_merge_ref() {
    let of = |name: &str, payload: Value| payload_ref(name, payload.to_string().as_bytes());
    let request = json!({"number": 7, "pull_request": {"base": {"ref": "next"}}});
    assert_eq!(of("pull_request", request.clone()).unwrap(), "refs/pull/7/merge");
    assert_eq!(of("pull_request_target", request).unwrap(), "refs/heads/next");
    let closed = |merged: bool| json!({"action": "closed", "number": 7, "pull_request": {"merged": merged, "base": {"ref": "next"}}});
    assert_eq!(of("pull_request", closed(true)).unwrap(), "refs/heads/next");
    assert_eq!(of("pull_request", closed(false)).unwrap(), "refs/pull/7/merge");
    assert_eq!(of("workflow_dispatch", json!({"ref": "refs/tags/v1"})).unwrap(), "refs/tags/v1");
    assert_eq!(of("pull_request", json!({})), None);
    assert_eq!(of("push", json!({"number": 7})), None);
}

#[test]
fn a_payload_has_githubs_shape() {
    let request = v1::SubmitRequest {
        event_name: "push".to_owned(),
        repository: "acme/anvil".to_owned(),
        r#ref: "refs/heads/main".to_owned(),
        sha: "abc".to_owned(),
        ..Default::default()
    };
    let payload = payload(&request, GitInfo::default(), &[]);
    assert_eq!(payload["ref"], "refs/heads/main");
    assert_eq!(payload["head_commit"]["id"], "abc");
    assert_eq!(payload["repository"]["owner"]["login"], "acme");
}

/// Runs a list of Git commands that are separated by `; `.
pub fn run_git_commands(folder: &Path, commands: &str) {
    for command in commands.split("; ") {
        let words = format!("-c user.name=a -c user.email=a@b {command}");
        git(folder, &words.split(' ').collect::<Vec<_>>()).expect(command);
    }
}

/// Creates a repository with one commit on `master`.
pub fn repository() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join(".git")).unwrap();
    run_git_commands(dir.path(), "init -b master; commit --allow-empty -m café -m more");
    dir
}
