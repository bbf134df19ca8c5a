#!/usr/bin/env bash
# Workflows keep small tables as JSON in a string, and actionlint checks which properties are asked
# of them. One would expect a key to be found when it is spelled just as in the table. With a capital
# letter in it, it is not: actionlint puts the name after the dot into small letters, but not the
# keys of the table, and refuses what GitHub's library evaluates. In brackets the same key passes.
set -euo pipefail

version=1.7.12
library=0.3.61
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "actionlint=$version" >log 2>&1 ||
  { tail log; exit 1; }
npm install --silent --no-audit --no-fund --prefix . "@actions/expressions@$library"
cat >evaluate.mjs <<'END'
import { data, Evaluator, Lexer, Parser } from "@actions/expressions";

const tree = new Parser(new Lexer(process.argv[2]).lex().tokens, [], []).parse();
console.log(new Evaluator(tree, new data.Dictionary()).evaluate().coerceString());
END
lint() {
  cat >workflow.yml <<END
on: push
jobs:
  show:
    runs-on: ubuntu-latest
    steps:
      - run: echo \${{ $1 }}
END
  tools/bin/actionlint -shellcheck= -format '{{range .}}{{.Message}}{{end}}' workflow.yml && echo passes || true
}
table="fromJSON('{\"nodeVersion\":22}')"
value=$(node evaluate.mjs "$table.nodeVersion")
dot=$(lint "$table.nodeVersion")
brackets=$(lint "${table}['nodeVersion']")

echo "actionlint $version, @actions/expressions $library"
echo "expected: passes both times, as the value is $value"
echo "seen:     after a dot: $dot"
echo "          in brackets: $brackets"
[ "$value" = 22 ]
[ "$dot" = 'property "nodeversion" is not defined in object type {nodeVersion: number}' ]
[ "$brackets" = passes ]
