# shellcheck shell=bash disable=SC2154 # The files in ../lib set the variables.
# On cgroup v2, a job that allocates without end fails alone, and the Docker sidecar runs containers.
#
# Two mechanisms protect the other jobs of a pod: the agent's memory guard and the kubelet's
# `singleProcessOOMKill`. The scenario tests each without the other, and the report of a pod that has neither.
source "$rig/lib/guest.sh"

prepare() {
  use_images full
  "$rig/guest/make-disk" full agent:current engine:current
}

time_limit() { echo 30m; }

scenario() {
  local hog held limited pod cgroup
  start_guest
  cache_agent_code
  install_trial --values "$rig/values/guest.yaml" --values "$rig/values/shared-volume.yaml"
  log_in_to_trial
  hog=$(new_repository hog) held=$(new_repository held) limited=$(new_repository limited)
  wait_for_guest
  find_agent

  log "the guard enforces a job's resources"
  explain_when_finished "$(submit "$limited")" | expect "a job that exceeded its own limit" \
    '.class == "oom" and .attempts == [] and (.message | contains("its limit of 32 MiB"))'

  log "with the kubelet's default, the guard kills the job"
  expect_cgroup memory.oom.group 1
  expect_hog_to_fail_alone "out of memory: the job used"
  expect_cgroup memory.events 'oom_kill 0'

  log "if the guard is too late, the kernel kills the container, and the farm reports why"
  freeze_guard
  expect_container_kill

  log "restarting the kubelet with singleProcessOOMKill, and adding the Docker sidecar"
  on_guest "restart-kubelet 'singleProcessOOMKill: true'"
  wait_for 300 "the kubelet to restart" has_single_process_oom_kill
  helm upgrade steading "$chart" --namespace steading --reuse-values --set poolDefaults.docker.enabled=true
  agents wait "pod/$pod" --for delete --timeout 5m
  # The sidecar's start-up probe and the agent each run a container.
  find_agent
  wait_for 300 "the agent to run a container" can_run_containers

  log "with singleProcessOOMKill, the kernel kills only the job if the guard is too late"
  expect_cgroup memory.oom.group 0
  freeze_guard
  expect_hog_to_fail_alone "out of memory: the kernel killed a process"
}

# Before the kernel kills anything, it evicts the container's page cache, including the code of its programs.
# Under emulation, that stalls the agent for longer than a lease lasts. Pages that were first read outside the
# container do not count toward its limit, so they stay.
cache_agent_code() {
  on_guest "mkdir /run/image; ctr --namespace k8s.io images mount $image_registry/agent:current /run/image; \
    cd /run/image/usr; cat local/bin/stead bin/{bash,sleep,tail} lib/*/{ld-linux*,lib{c,m,gcc_s,tinfo}.so.*} >/dev/null" \
    >"$logs/guest-cache.log" || fail "cannot read the agent's image: $(<"$logs/guest-cache.log")"
}

# Waits until the pool's only pod is ready, and sets `pod` and the `cgroup` of its agent container.
find_agent() {
  local status container
  wait_for 900 "a ready agent" agents wait pod --all --for condition=Ready --timeout 60s
  status=$(agents get pods --output json | jq '.items[0]')
  pod=$(jq --raw-output .metadata.name <<<"$status")
  container=$(jq --raw-output '.status.containerStatuses[0].containerID | ltrimstr("containerd://")' <<<"$status")
  cgroup=$(on_guest "ls -d /sys/fs/cgroup/kubepods/*/pod*/$container")
  log "agent $pod is ready"
}

agents() { kubectl --namespace steading-agents "$@"; }

has_single_process_oom_kill() {
  kubectl get --raw /api/v1/nodes/guest/proxy/configz | jq --exit-status .kubeletconfig.singleProcessOOMKill
}

can_run_containers() {
  stead agents --json |
    jq --slurp --exit-status --arg pod "$pod" '., any(.name == $pod and any(.labels[]; . == "steading.containers"))'
}

# expect_cgroup FILE LINE: fails unless a file of the agent's cgroup has the line.
expect_cgroup() {
  local text
  text=$(on_guest "cat $cgroup/$1")
  grep --quiet --line-regexp "$2" <<<"$text" || fail "expected \`$2\` in $1, but got:"$'\n'"$text"
}

# Stops the guard's thread, and nothing else, to stand in for a job that allocates faster than the guard
# reacts. The agent must be idle, so that the thread holds no lock.
freeze_guard() {
  on_guest "cd $cgroup; mkdir frozen; echo threaded >frozen/cgroup.type; echo 1 >frozen/cgroup.freeze; \
    for thread in \$(<cgroup.threads); do \
      if [[ \$(</proc/\$thread/comm) == memory-guard ]]; then echo \$thread >frozen/cgroup.threads; fi; \
    done 2>/dev/null; wc --lines <frozen/cgroup.threads" | expect "one frozen thread" '. == 1'
}

# expect_hog_to_fail_alone MESSAGE
expect_hog_to_fail_alone() {
  local neighbour run restarts
  # Under emulation, the engine can time out and restart before it first becomes ready.
  restarts=$(restart_counts)
  neighbour=$(submit "$held")
  wait_for 120 "the neighbour's step to start" has_logged "$neighbour" waiting
  run=$(submit "$hog")
  explain_when_finished "$run" | expect "one attempt that failed with \`$1\`" \
    ".class == \"oom\" and .attempts == [] and .agent == \"$pod\" and (.message | contains(\"$1\"))"

  agents exec "$pod" --container agent -- touch /shared/released
  explain_when_finished "$neighbour" | expect "that the neighbour passed in one attempt" \
    ".result == \"success\" and .attempts == [] and .agent == \"$pod\""
  restart_counts | expect "no restart" ". == $restarts"
}

restart_counts() {
  agents get pod "$pod" --output json | jq '[(.status.containerStatuses[], .status.initContainerStatuses[]?).restartCount]'
}

# The restarted agent has a working guard, which ends the job's second attempt.
expect_container_kill() {
  local run
  run=$(submit "$hog")
  explain_when_finished "$run" | expect "a lost attempt that names the cause, and then a failure" \
    '.class == "oom" and (.attempts | length == 1 and (.[0].message | contains("OOMKilled")))'
}

submit() { stead submit --json "$1" | jq --exit-status --raw-output .run; }

has_logged() { [[ $(stead logs "$1") == *"$2"* ]]; }

# Prints the description of a run's only job.
explain_when_finished() {
  wait_for 300 "$1 to finish" has_finished "$1"
  stead explain --json "$1" | tee --append "$logs/jobs.json"
}

has_finished() { stead explain --json "$1" | jq --exit-status '., .result != null'; }
