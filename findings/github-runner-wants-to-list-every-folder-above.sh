#!/usr/bin/env bash
# GitHub's runner lies in a folder that its user owns, below one that this user may pass through and not list (mode
# 711), as systemd's `StateDirectoryMode=0711` or a folder of several tenants has it. One would expect that to do, as
# for any program. It does not even tell its version: it lists every folder up to the root first.
set -euo pipefail

version=2.324.0
folder=$(mktemp -d)
trap 'chmod -R u+rwx "$folder"; rm -rf "$folder"' EXIT
chmod 755 "$folder"
micromamba create --quiet --yes --prefix "$folder/above/tools" --channel conda-forge "actions-runner=$version"
runner=$folder/above/tools/lib/actions-runner
mkdir -p -m 777 "$runner/_diag"
# Root may list everything.
as=()
[ "$(id -u)" != 0 ] || as=(setpriv --reuid 65534 --regid 65534 --clear-groups)
ask() { "${as[@]}" "$runner/bin/Runner.Listener" --version 2>&1 | cut -c1-55 || true; }
listed=$(ask)
chmod 311 "$folder/above"
seen=$(ask)

echo "actions-runner $listed"
echo "expected: $version"
echo "seen:     $seen"
[ "$listed" = "$version" ]
[[ $seen == *"Permission to read"* ]]
