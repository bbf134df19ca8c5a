#!/usr/bin/env bash
# Builds three genrules with Bazel.
set -euo pipefail
cat "$LINES" >>"$HOME/.bazelrc"

touch WORKSPACE
for unit in a b c; do
  echo "$unit-$SALT" >$unit.txt
  echo "genrule(name = '$unit', srcs = ['$unit.txt'], outs = ['$unit.out'], cmd = 'cp \$< \$@')" >>BUILD
done

flags=(--color=no --curses=no --spawn_strategy=local)
version=$(bazel --version | awk '{ sub(/-$/, "", $2); print $2 }')
if [ "$version" = no_version ]; then
  version=$(dpkg-query -Wf '${Version}' bazel-bootstrap)
elif [ "${version%%.*}" -ge 8 ]; then
  # The built-in module downloads its dependencies: put what a genrule needs in its place.
  mkdir -p stub/tools/genrule
  touch MODULE.bazel stub/tools/genrule/genrule-setup.sh
  echo 'module(name = "bazel_tools")' >stub/MODULE.bazel
  echo 'exports_files(["genrule-setup.sh"])' >stub/tools/genrule/BUILD
  echo 'platform(name = "host")' >>BUILD
  flags+=(--override_repository=bazel_tools="$PWD/stub" --incompatible_autoload_externally= --host_platform=//:host --platforms=//:host)
fi

bazel --batch --output_user_root="$HOME/bazel" --host_jvm_args=-XX:TieredStopAtLevel=1 \
  build "${flags[@]}" //:a //:b //:c 2>&1 | tee log
for unit in a b c; do
  test "$(cat bazel-bin/$unit.out)" = "$unit-$SALT"
done

hits=$(sed -n 's/^INFO: .*process.* \([0-9]*\) remote cache hit.*/\1/p' log)
echo "version: $version"
echo "hits: ${hits:-0}"
