//! Checks that the `action.yml` files of popular public actions parse.
//!
//! `STEADING_ACTIONS` names a directory of such files. Their file names do not matter.

use std::fs;
use std::path::PathBuf;

use steading_capabilities::skip;
use steading_workflow::action::{Runs, parse_action};

#[test]
fn every_public_action_is_read() {
    let Some(actions_directory) = actions_directory() else {
        skip("public-actions", "STEADING_ACTIONS is not set");
        return;
    };
    let (mut kinds, mut failures) = ([0, 0, 0], Vec::new());
    for entry in fs::read_dir(actions_directory).expect("the folder can be listed") {
        let path = entry.expect("the folder can be listed").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let text = fs::read(&path).expect("an action can be read");
        match parse_action(&name, &text) {
            Ok(action) => match action.runs {
                Runs::Node(_) => kinds[0] += 1,
                Runs::Composite { .. } => kinds[1] += 1,
                Runs::Docker(..) => kinds[2] += 1,
            },
            Err(errors) => failures.push(errors[0].to_string()),
        }
    }
    let [node, composite, docker] = kinds;
    println!("public actions: {node} of JavaScript, {composite} composite, {docker} of Docker");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(node + composite + docker > 0, "no action was found");
}

#[allow(clippy::disallowed_methods, reason = "a test finds the files through the environment")]
fn actions_directory() -> Option<PathBuf> {
    std::env::var("STEADING_ACTIONS").ok().map(PathBuf::from)
}
