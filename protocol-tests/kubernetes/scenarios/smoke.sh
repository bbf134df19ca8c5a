# shellcheck shell=bash disable=SC2154 # The files in ../lib set the variables.
# The tutorial: a trial farm runs a workflow on a pool agent, and shows the run in the web UI.
# Each job in the agent's pod has its own root directory and network.

scenario() {
  local example run
  install_trial --values "$rig/values/shared-volume.yaml"
  log_in_to_trial

  example=$(new_repository "$repository/ops/examples/hello")
  run=$(stead submit --wait --json "$example" | jq --raw-output .run)
  stead logs "$run" | expect_text 'Hello, farm!!!'
  stead agents --json | jq --slurp . | expect "only agents of the pool" 'length > 0 and all(.pool == "agents")'

  open_page "$(admin web "$run")" | expect_text collect

  expect_isolated_jobs
  expect_healthy
}

expect_isolated_jobs() {
  local pod workflow run
  pod=$(stead agents --json | jq --slurp --exit-status --raw-output '.[0].name')
  workflow=$(new_repository isolation)
  run=$(stead submit --json "$workflow" | jq --raw-output .run)
  stead watch "$run" || { stead logs "$run" && fail "the jobs are not isolated"; }
  stead watch --json "$run" | expect "five passed jobs" '.jobs.succeeded == 5'
  # The files that the job could not see do exist, and the package did not reach the pod.
  kubectl --namespace steading-agents exec "$pod" -- \
    sh -ec 'test -s /data/identity/key.pem; test -e /data/work/RUNNING; test ! -e /usr/bin/greet'
}
