//! Tests a farm whose object store is a bucket on a real S3 server.

use steading_capabilities::tool;

use super::{Farm, start_coordinator};
use crate::support::TestDir;

const WORKFLOW: &str = "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - run: head -c 20000000 /dev/urandom > large && cksum < large
      - uses: actions/upload-artifact@v4
        with: {name: built, path: large}
";

#[test]
fn logs_artifacts_and_backups_in_a_bucket_outlive_the_coordinators_disk() {
    let Some(bucket) = tool("STEADING_TEST_BUCKET", "s3") else { return };
    let place = TestDir::empty();
    let store = bucket.join(place.path().file_name().unwrap());
    let store = ["--object-store", store.to_str().unwrap()];
    let mut farm = Farm::with(&store);
    let at = farm.endpoint.clone();
    let run = |words: &str| {
        place.run(&Vec::from_iter(words.split(' ').chain(["--coordinator", &at]))).assert_exit(0)
    };
    place.write("p.yml", WORKFLOW);
    run("submit p.yml --wait");
    run("cache gc --delete");
    run("backup state --include-keys");

    farm.kill_coordinator();
    let data = farm.place.path().join("coordinator");
    std::fs::remove_dir_all(&data).unwrap();
    let restore =
        ["restore", "state", "--keys", "state.keys", "--data-dir", data.to_str().unwrap()];
    place.run(&[&restore[..], &store].concat()).assert_exit(0);
    farm.coordinator = start_coordinator(&farm.place, &at, &store);

    run("cache verify --content");
    run("artifacts get run-1 --dir got");
    let large = std::fs::File::open(place.path().join("got/built/large")).unwrap();
    let checksum = std::process::Command::new("cksum").stdin(large).output().unwrap().stdout;
    run("logs run-1").assert_contains(&String::from_utf8(checksum).unwrap());
}
