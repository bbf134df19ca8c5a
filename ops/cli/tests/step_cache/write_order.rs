//! Tests a cached step that compares the times of files which an earlier step wrote in a random order.

use std::net::TcpListener;

use super::{is_not_cached, run_with, write};
use crate::support::TestDir;

const SHUFFLE: &str = "cat lock; for it in $(shuf -i 1-12); do touch f$it; sleep 0.01; done";

/// Runs the job once, and then again with no change, a changed README and a changed lock file.
/// Returns the output of the last three runs. `writers` are the earlier steps' scripts, each with
/// its `cache` setting.
fn run_after_edits(writers: &[(&str, bool)], options: &[&str]) -> [String; 3] {
    let place = TestDir::empty();
    let step = |(script, cache): &(&str, bool)| {
        format!("- {{run: '{script}', x-steading: {{cache: {cache}}}}}\n      ")
    };
    let subject = "- {name: subject, run: ls -t f* > out, x-steading: {cache: true}}";
    write(&place, &(String::from_iter(writers.iter().map(step)) + subject));
    place.write("src/README", "1");
    place.write("src/lock", "1");
    run_with(&place, options).assert_exit(0);
    [("README", "1"), ("README", "2"), ("lock", "2")].map(|(file, text)| {
        place.write(&format!("src/{file}"), text);
        run_with(&place, options).assert_exit(0).to_string()
    })
}

/// Returns whether the step `subject` was a hit. A miss must be due to the order.
fn is_hit(output: &str) -> bool {
    let is_hit = output.lines().any(|it| it.contains(" subject … ") && it.ends_with("(cached)"));
    assert!(is_hit || output.contains("wrote its files in another order"), "{output}");
    is_hit
}

#[test]
fn order_of_an_unobserved_step_is_trusted_only_for_the_same_source() {
    assert_eq!(
        run_after_edits(&[(SHUFFLE, false)], &[]).map(|it| is_hit(&it)),
        [true, false, false]
    );
}

#[test]
fn order_of_a_cached_step_is_trusted_for_the_same_inputs() {
    assert_eq!(run_after_edits(&[(SHUFFLE, true)], &[]).map(|it| is_hit(&it)), [true, true, false]);
}

#[test]
fn order_of_a_step_that_used_the_network_is_trusted_for_the_same_inputs() {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = server.local_addr().unwrap().port().to_string();
    let writer = format!("true < /dev/tcp/127.0.0.1/{port}; {SHUFFLE}");
    let outputs = run_after_edits(&[(&writer, true)], &["--forward-port", &port]);
    assert!(outputs.iter().all(|it| is_not_cached(it, &port)), "{outputs:?}");
    assert_eq!(outputs.map(|it| is_hit(&it)), [true, true, false]);
}

#[test]
fn changed_order_reaches_a_step_through_another_cached_step() {
    let shuffle = SHUFFLE.replace("touch f", "touch e");
    let copy_order = "for it in $(ls -t e*); do touch f$it; sleep 0.01; done";
    let outputs = run_after_edits(&[(&shuffle, false), (copy_order, true)], &[]);
    assert_eq!(outputs.map(|it| is_hit(&it)), [true, false, false]);
}
