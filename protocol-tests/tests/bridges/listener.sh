#!/bin/bash
# Stands in for `bin/Runner.Listener` of GitHub's runner: reads its configuration, takes one job, calls the hook,
# runs the steps that are due, and reports. INT makes the job red at once, and no further step runs.
[ "$1" = run ] || exit 1
root=$(dirname "$(dirname "$0")")
eval "$ACTIONS_RUNNER_INPUT_JITCONFIG"
unset ACTIONS_RUNNER_INPUT_JITCONFIG
say() { echo "2026-01-01 00:00:00Z: $1"; }
finish() {
  trap '' INT
  until [ "$(ask "/runner/done/$GITHUB_RUN_ID/$1")" = ok ]; do sleep 0.1; done
  say "Job it completed with result: $2"
  exit 0
}
# Not in the foreground, where bash would put a signal off.
run() { "$@" & wait $!; }

trap 'exit 0' INT
say "Listening for Jobs"
mark "listening-$name"
next() { until job=$(ask "/runner/next/$name") && [ "${job:-away}" != away ]; do sleep 0.1; done; echo "$job" >"$root/job"; }
run next
# Sets GITHUB_ variables, `step`, `always` and `action`; or ends.
. "$root/job"

trap 'finish failed Canceled' INT
say "Running job: it"
mkdir -p "$root/_work/repo" && cd "$root/_work/repo" && export GITHUB_WORKSPACE=$PWD RUNNER_TEMP=$root/_work
good=yes
run bash -e "$ACTIONS_RUNNER_HOOK_JOB_STARTED" || good=
[ -z "$good" ] || run bash -ec "$step" || good=
if [ -n "$good" ] && [ -n "$action" ]; then
  run env ACTIONS_RUNTIME_TOKEN=githubs ACTIONS_RESULTS_URL="$results" INPUT_WITH-DASH=kept \
    "$root/externals/node20/bin/node" --input-type=module -e "$action" || good=
fi
run bash -c "$always"
if [ -n "$good" ]; then finish succeeded Succeeded; else finish failed Failed; fi
