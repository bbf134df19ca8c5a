#!/usr/bin/env bash
# sled's default feature `no_metrics` turns its histograms off, so one would expect them to cost nothing. They are
# made all the same when the first database opens, and each of their buckets is written. The feature
# `miri_optimizations`, meant for another purpose, asks the kernel for zeroed memory instead, which nobody touches.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
cat >Cargo.toml <<'END'
[package]
name = "one-key"
version = "0.0.0"
edition = "2021"
[dependencies]
sled = "=0.34.7"
END
cat >src/main.rs <<'END'
fn main() {
    let db = sled::Config::new().temporary(true).open().unwrap();
    db.insert("key", "value").unwrap();
    print!("{}", std::fs::read_to_string("/proc/self/status").unwrap());
}
END
megabytes() {
  cargo run --quiet "$@" | awk '/^RssAnon/ { print int($2 / 1000) }'
}
usual=$(megabytes)
other=$(megabytes --features sled/miri_optimizations)

echo "sled 0.34.7, $(rustc --version)"
echo "expected: as much memory for a database of one key with either"
echo "seen: $usual MB with the default features, $other MB with miri_optimizations"
[ "$usual" -gt $((other + 15)) ]
