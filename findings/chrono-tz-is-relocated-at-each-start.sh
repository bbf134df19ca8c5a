#!/usr/bin/env bash
# A program that can name time zones by chrono-tz carries the IANA database as constants. One would expect
# them to lie untouched in the file until a zone is asked for. Each of their transitions has a pointer to its
# abbreviation, so the loader of a position-independent program, which is what Rust makes, writes to all of
# them before `main`: at each start, also of a verb that knows nothing of time. jiff keeps the database as bytes.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
# relocations NAME DEPENDENCY EXPRESSION: of a program that evaluates this only where it gets a `name`.
relocations() {
  mkdir -p "$1/src"
  printf '[package]\nname = "%s"\nversion = "0.0.0"\nedition = "2021"\n[dependencies]\n%s\n' "$1" "$2" >"$1/Cargo.toml"
  echo "fn main() { for name in std::env::args().skip(1) { println!(\"{:?}\", $3) } }" >"$1/src/main.rs"
  cargo build --quiet --release --manifest-path "$1/Cargo.toml" --target-dir target
  LD_DEBUG=statistics "target/release/$1" 2>&1 | awk '/relative relocations/ { print $NF; exit }'
}
chrono=$(relocations with-chrono $'chrono = "=0.4.42"\nchrono-tz = "=0.10.4"' \
  'name.parse::<chrono_tz::Tz>().map(|zone| chrono::Utc::now().with_timezone(&zone))')
jiff=$(relocations with-jiff 'jiff = { version = "=1.1.1", default-features = false, features = ["std", "tzdb-bundle-always"] }' \
  'jiff::tz::TimeZone::get(&name).map(|zone| zone.to_offset(jiff::Timestamp::now()))')

echo "chrono-tz 0.10.4, jiff 1.1.1, $(rustc --version)"
echo "expected: about as many relocations at a start with either"
echo "seen: $chrono with chrono-tz, $jiff with jiff"
[ "$chrono" -gt $((10 * jiff)) ]
