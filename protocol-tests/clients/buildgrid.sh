#!/usr/bin/env bash
# Stores three files with BuildGrid's client. It builds nothing: a hit is a file that it could pull.
set -euo pipefail
source "$LINES"

mkdir in
wanted=()
for unit in a b c; do
  echo "$unit-$SALT" >in/$unit
  wanted+=("$(sha256sum <in/$unit | cut -c1-64)/$(wc -c <in/$unit)" out/$unit)
done

if ! bgd cas download-file --verify "${wanted[@]}" | tee log; then
  rm -rf out
  bgd cas upload-dir in | tee pushed
  bgd cas download-dir "$(sed -n 's/^Success: Pushed path=\[in\] with digest=\[\(.*\)\]/\1/p' pushed)" out
fi
diff -r in out

# bgd has no --version: ask the Python that runs it.
python=$(sed -n '1s/^#!//p' "$(command -v bgd)")
echo "version: $($python -c 'from importlib.metadata import version; print(version("buildgrid"))')"
echo "hits: $(grep -c '^Success: Pulled' log)"
