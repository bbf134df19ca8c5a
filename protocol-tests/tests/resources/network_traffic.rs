//! Tests that transfers are compressed, by reading the kernel's network byte counters.

use std::path::Path;

use steading_protocol_tests::network_namespaces::Network;
use steading_protocol_tests::test_cluster::Cluster;
use steading_protocol_tests::test_farm::Farm;

use crate::STEAD;

const PIPELINE: &str = "on: push
jobs:
  a:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - run: mkdir out; for f in small large; do tr a b <$f >out/$f; done; cat small
      - uses: actions/upload-artifact@v4
        with: {name: out, path: out}
";

#[test]
fn sources_logs_and_artifacts_are_compressed_on_the_wire() {
    let Some(network) = Network::start() else { return };
    let farm = Cluster::start_in(Farm::in_network(STEAD, network), 1, 1, 1);
    // The small file fits in a batch request, and the large file must be streamed.
    let small = format!("{}\n", "a test has passed ".repeat(50)).repeat(2_000);
    let large = small.repeat(2);
    let files = [("small", &*small), ("large", &*large)];
    let run = farm.submit(&farm.farm().project("p", PIPELINE, &files));
    assert!(farm.output(&["watch", &run]).status.success(), "{}", farm.logs());
    assert_eq!(farm.stead(&["logs", &run]).matches("a test has passed").count(), 50 * 2_000);
    assert!(farm.output(&["artifacts", "get", &run, "--dir", "got"]).status.success());
    for (name, text) in files {
        let got = std::fs::read_to_string(farm.farm().dir().join("got/out").join(name)).unwrap();
        assert!(got == text.replace('a', "b"), "{name}");
    }

    let mut cat = farm.farm().network().unwrap().command("c0", Path::new("cat"));
    let links = String::from_utf8(cat.arg("/proc/net/dev").output().unwrap().stdout).unwrap();
    let counts = Vec::from_iter(links.split_once("net0:").unwrap().1.split_whitespace());
    for (way, bytes) in [("received", counts[0]), ("sent", counts[8])] {
        println!("the coordinator {way} {bytes} bytes");
        assert!((1..small.len()).contains(&bytes.parse().unwrap()));
    }
}
