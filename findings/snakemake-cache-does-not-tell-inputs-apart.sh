#!/usr/bin/env bash
# Snakemake keeps the output of a rule with `cache: True` for other workflows, under a hash of all that led to it. One
# would expect it to count which file is which input. It does not: where two named inputs exchange their contents,
# 3 - 10 is a hit of 10 - 3. Nor does it count which output of an earlier job is read: one command over `train` and over
# `test`, both of one split, gives the first one's result twice. No wildcard is involved, and the status is 0.
set -euo pipefail

version=9.27.2
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv tools
tools/bin/pip install --quiet "snakemake==$version" >log 2>&1 || { tail log; exit 1; }
export PATH=$folder/tools/bin:$PATH XDG_CACHE_HOME=$folder/own SNAKEMAKE_OUTPUT_CACHE=$folder/cache
mkdir cache
cat >Snakefile <<'END'
rule subtract:
    input: left="left.txt", right="right.txt"
    output: "difference.txt"
    cache: True
    shell: "echo $(($(cat {input.left}) - $(cat {input.right}))) >{output}"

rule split:
    output: train="train.txt", test="test.txt"
    shell: "seq 8 >{output.train}; seq 2 >{output.test}"

rule count_train:
    input: "train.txt"
    output: "train.count"
    cache: True
    shell: "wc -l <{input} >{output}"

rule count_test:
    input: "test.txt"
    output: "test.count"
    cache: True
    shell: "wc -l <{input} >{output}"
END
# In a new checkout each time: the two numbers, the target, options.
made() (
  cd "$(mktemp -d -p "$folder")"
  cp ../Snakefile .
  echo "$1" >left.txt
  echo "$2" >right.txt
  snakemake "${@:3}" --cores 1 >log 2>&1 || { tail log >&2; exit 1; }
  cat "$3"
)
first=$(made 10 3 difference.txt --cache)
exchanged=$(made 3 10 difference.txt --cache)
uncached=$(made 3 10 difference.txt)
changed=$(made 3 11 difference.txt --cache)
train=$(made 0 0 train.count --cache)
test=$(made 0 0 test.count --cache)
counted=$(made 0 0 test.count)

echo "Snakemake $version"
echo "expected, and seen without the cache: 3 - 10 = $uncached; test has $counted lines"
echo "seen with it: 10 - 3 = $first, then 3 - 10 = $exchanged, 3 - 11 = $changed; train has $train lines, then test has $test"
[ "$uncached $counted" = "-7 2" ]
[ "$first $exchanged $changed" = "7 7 -8" ]
[ "$train $test" = "8 8" ]
