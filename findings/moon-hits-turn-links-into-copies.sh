#!/usr/bin/env bash
# A task leaves symbolic links among its outputs, as `libx.so` beside `libx.so.1`, or `latest` beside
# a folder of a version. One would expect a hit of moon to leave the same. It leaves a copy of the file
# and a copy of the whole folder: what is packed from a hit differs from what is packed from a build.
# That is so with moon's own cache on the disk; no remote one takes part.
set -euo pipefail

version=2.5.5
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
npm install --silent --no-audit --no-fund --ignore-scripts --prefix . "@moonrepo/cli@$version"
moon=$(echo "$folder"/node_modules/@moonrepo/core-linux-*-gnu/moon)
chmod +x "$moon"
export HOME=$folder/home MOON_TELEMETRY=false
mkdir -p home workspace/.moon
cd workspace
git init --quiet --initial-branch main
printf 'out\n.moon/cache\n' >.gitignore
printf 'projects: {example: .}\nvcs: {defaultBranch: main}\n' >.moon/workspace.yml
echo 'tasks: {build: {command: sh build.sh, inputs: [build.sh], outputs: [out]}}' >moon.yml
cat >build.sh <<'END_OF_SCRIPT'
echo ran >>../executions
mkdir -p out/v1
echo one >out/v1/libx.so.1
ln -s v1/libx.so.1 out/libx.so
ln -s v1 out/latest
END_OF_SCRIPT
git add .
git -c user.name=example -c user.email=example@example.org commit --quiet --message example
build() {
  rm -rf out
  "$moon" run example:build >../log 2>&1
  echo "$(stat -c %F out/libx.so), $(stat -c %F out/latest)"
}
built=$(build)
hit=$(build)

"$moon" --version
echo "expected: two symbolic links, after a build and after a hit"
echo "seen:     built: $built; hit: $hit; executions: $(wc -l <../executions)"
[ "$built" = "symbolic link, symbolic link" ]
[ "$hit" = "regular file, directory" ]
[ "$(wc -l <../executions)" = 1 ]
