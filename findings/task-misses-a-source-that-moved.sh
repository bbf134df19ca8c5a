#!/usr/bin/env bash
# Task skips a task while the checksum of its `sources` is the same, and a source with a new name
# changes that. One would expect a source in another folder to change it too. The folder does not
# count, as long as the files keep their order: a page moves from `drafts` to `public`, the task is
# "up to date", and its archive has the page where it was. Make a list of the paths one of the sources.
set -euo pipefail

version=3.51.1
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge "go-task=$version"
PATH=$folder/tools/bin:$PATH
mkdir -p site/{drafts,public}
echo text >site/drafts/news.md
cat >Taskfile.yml <<'YAML'
version: '3'
tasks:
  plain:
    sources: ['site/**/*.md']
    generates: [plain.tar]
    cmds: [tar -cf plain.tar site]
  listed:
    deps: [list]
    sources: ['site/**/*.md', paths]
    generates: [listed.tar]
    cmds: [tar -cf listed.tar site]
  list: find site -type f | sort >paths
YAML
packed() { task "$1" 2>"$1.log" && tar -tf "$1.tar" | grep '\.md$'; }
task --silent plain listed
mv site/drafts/news.md site/public/
moved=$(packed plain)
said=$(cat plain.log)
listed=$(packed listed)
mv site/public/{news,today}.md
renamed=$(packed plain)

echo "Task $version"
echo "expected after the move, and seen with a list of paths: $listed"
echo "seen without: $moved ($said)"
echo "seen after a new name: $renamed"
[ "$listed" = site/public/news.md ]
[ "$moved" = site/drafts/news.md ]
[[ "$said" == *"is up to date"* ]]
[ "$renamed" = site/public/today.md ]
