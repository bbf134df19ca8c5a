# shellcheck shell=bash disable=SC2154 # The files in ../lib set the variables.
# The chart takes over a farm that release 0.2.0 installed with Kustomize, by the steps in ops/docs/helm.md.

release=fd846feb
previous=${STEADING_PREVIOUS_RELEASE:-$cache/$release/stead}

prepare() {
  [[ -n $STEADING_PREVIOUS_RELEASE || -x $previous ]] || build_previous_release
  use_images minimal "previous=$previous"
}

time_limit() { echo 25m; }

build_previous_release() {
  local source=$cache/$release/source
  log "building release 0.2.0"
  mkdir -p "$source"
  git -C "$repository" archive "$release" | tar -C "$source" -x
  (cd "$source" && CARGO_PROFILE_DEV_DEBUG=0 cargo build --locked --quiet --package stead --target-dir target)
  mv "$source/target/debug/stead" "$previous"
  rm -rf "$source"
}

install_previous_release() {
  local manifests=$state/previous/ops/kubernetes/rig
  mkdir "$state/previous"
  git -C "$repository" -c safe.directory="$repository" archive "$release" ops/kubernetes | tar -C "$state/previous" -x
  cp --recursive "$rig/kustomize" "$manifests"
  kubectl apply --kustomize "$manifests"
  kubectl --namespace steading rollout status statefulset/steading --timeout 5m
  kubectl apply --kustomize "$manifests/agents"
}

# The commands of 0.2.0: its pods have no default for --coordinator, and only its leader accepts logins.
log_in_to_previous_release() {
  local socket=(--coordinator unix:/data/admin.sock) leader token
  leader=$(admin cluster status --json "${socket[@]}" | jq --raw-output '.members[] | select(.leader).endpoint')
  token=$(admin token create --role admin --name ada "${socket[@]}")
  STEADING_TOKEN=$token "$previous" login --coordinator "$leader"
}

# Runs steps 3 to 6 of the manual's procedure.
adopt() {
  local commands
  commands=$(manual_commands helm.md '^3[.] Check the values against' '^## ')
  cp "$rig/values/adopted.yaml" farm.yaml
  options="-f farm.yaml ${rig_images[*]}" run_commands "$commands"
}

# record BINARY DIRECTORY RUN...: saves what a user can read about the farm and the runs.
record() {
  local stead=$1 directory=$2 run
  shift 2
  mkdir "$directory"
  "$stead" cluster status --json | jq '.cluster_id, [.members[].id]' >"$directory/cluster"
  kubectl --namespace steading get persistentvolumeclaims --output json | jq '.items[].metadata.uid' >"$directory/claims"
  for run; do
    "$stead" runs --json | jq --exit-status "select(.run == \"$run\") | {state, sha, created_ms}" >"$directory/$run.json"
    "$stead" logs "$run" build --step 2 | grep --only-matching --extended-regexp '[0-9a-f]{64}  data' >"$directory/$run.log"
    "$stead" artifacts get "$run" data --dir "$directory/$run"
    (cd "$directory/$run/data" && sha256sum --check "$directory/$run.log")
  done
}

only_current_images() {
  kubectl get pods --all-namespaces --output json |
    jq --exit-status '[.items[].spec.containers[].image] | ., all(endswith(":current"))'
}

scenario() {
  local history held runs=() run pod
  install_previous_release
  log_in_to_previous_release

  "$previous" project add history
  export STEADING_PROJECT=history
  "$previous" secret set PASSWORD <<<open-sesame
  history=$(new_repository history)
  for _ in 1 2; do
    run=$("$previous" submit --wait --json "$history" | jq --raw-output .run)
    runs+=("$run")
  done
  record "$previous" "$state/before" "${runs[@]}"
  held=$(new_repository held)
  # The pods of 0.2.0 have no shared volume, but its jobs see the pod's own /usr.
  held=$("$previous" submit --json --var SHARED=/usr/local "$held" | jq --raw-output .run)
  wait_for 120 "the held job to start" busy_agent
  pod=$(busy_agent)

  adopt

  kubectl --namespace steading-agents exec "$pod" -- touch /usr/local/released
  timeout 2m stead watch --json "$held" | expect "that the running job passes" '.result == "success"'
  wait_for 300 "the old pods to be replaced" only_current_images
  record stead "$state/after" "${runs[@]}"
  diff --recursive "$state"/{before,after}
  stead submit --wait "$history"
  expect_healthy
  stead cluster commit-upgrade
  stead submit --wait "$history"
}
