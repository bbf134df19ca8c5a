//! End-to-end test of the `procureflow` example, which takes a web service from a commit to serving
//! traffic.

use std::process::Command;

use steading_capabilities::skip;

use crate::support::forge::{Forge, check_order};
use crate::support::{CommandOutput, TestDir};

#[test]
fn a_commit_is_built_once_promoted_and_gets_traffic() {
    if Forge::new().is_none() || Command::new("curl").arg("--version").output().is_err() {
        skip("curl", "Node.js or curl is missing");
        return;
    }
    let place = TestDir::example("procureflow");
    let run = |program: &str, words: &[&str]| {
        let mut command = Command::new(program);
        let said = command.args(words).current_dir(place.path()).output().unwrap();
        assert!(said.status.success(), "{program} {words:?}: {said:?}");
    };
    run("git", &["init", "-qb", "main"]);
    run("git", &["add", "-A"]);
    run("git", &["-c", "user.name=a", "-c", "user.email=a@b.example", "commit", "-qm", "one"]);
    let forge = place.publish();
    let words = ["run", ".github/workflows/main.yml", "--verbose", "--environment", "dev"];
    let more = ["--host-env", "--secret", "PULUMI_ACCESS_TOKEN=none", "--actions", &forge];
    let mut stead = place.stead(&[&words[..], &more].concat());
    // The example stores its images, tags and traffic settings under `HOME`.
    let said = CommandOutput::of(stead.env("HOME", place.path()).output().unwrap());
    check_order(
        &said.assert_exit(0),
        &["main-latest is sha256:", "dev-latest is sha256:", "/api/items?limit=1", "LATEST=100"],
    );
}
