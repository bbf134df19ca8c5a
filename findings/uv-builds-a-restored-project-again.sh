#!/usr/bin/env bash
# One would expect `uv run` to find a project as `uv sync` left it, where project and environment were
# put back in the same place with the same content and dates, as a cache does. uv goes by the time at
# which the inode of `pyproject.toml` last changed, which nobody can put back. So it builds the project
# again, and fails where it cannot fetch the build backend. `uv run --no-sync` does not.
set -euo pipefail

version=0.14.0
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m pip install --quiet --root-user-action ignore --target tool "uv==$version"
export PATH=$folder/tool/bin:$PATH UV_CACHE_DIR=$folder/cache UV_PYTHON_DOWNLOADS=never
mkdir project && cd project
cat >pyproject.toml <<'END'
[project]
name = "example"
version = "1"
description = "An example"
requires-python = ">=3.9"
[build-system]
requires = ["flit_core==3.12.0"]
build-backend = "flit_core.buildapi"
END
touch example.py
uv sync --quiet
builds() {
  uv run "$@" python -c 'import example' 2>../log || return
  if grep -q 'Built example' ../log; then echo yes; else echo no; fi
}
untouched=$(builds)
cp -a pyproject.toml copy && mv copy pyproject.toml
without=$(builds --no-sync)
restored=$(builds)

uv --version
echo "expected: it is not built again"
echo "seen:     built again where untouched: $untouched; restored: $restored; with --no-sync: $without"
[ "$untouched $restored $without" = "no yes no" ]
