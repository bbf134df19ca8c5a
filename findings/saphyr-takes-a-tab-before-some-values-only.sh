#!/usr/bin/env bash
# In YAML 1.2 a tab may separate a key's colon from its value (production 66), and GitHub runs workflows
# that have one. One would expect a parser of YAML 1.2 to take it, or else to refuse it everywhere.
# saphyr-parser looks at what follows: before a quote, a bracket, a slash or a dollar sign it takes the tab, before a
# letter or a digit it does not. So one line of such a file is refused and its neighbour is not. Mended in 0.4.1.
set -euo pipefail

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
mkdir src
printf '[package]\nname = "tabs"\nversion = "0.0.0"\nedition = "2021"\n[dependencies]\nsaphyr-parser = "=0.3.3"\n' >Cargo.toml
cat >src/main.rs <<'END'
fn main() {
    let reads = |value: &str| saphyr_parser::Parser::new_from_str(&format!("key:\t{value}\n")).all(|it| it.is_ok());
    let values = ["'word'", "[word]", "/word", "$word", "word", "7"];
    println!("{}", values.map(|it| format!("{it} {}", if reads(it) { "read" } else { "refused" })).join(", "));
}
END
seen=$(cargo run --quiet --target-dir target)

echo "saphyr-parser 0.3.3"
echo "expected: behind a colon and a tab each value is read"
echo "seen: $seen"
[ "$seen" = "'word' read, [word] read, /word read, \$word read, word refused, 7 refused" ]
