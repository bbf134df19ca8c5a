# For Prometheus. Each alert has a page of ../runbooks, which begins with the command to run.
groups:
  - name: steading
    rules:
      - alert: SteadingHasNoLeader
        expr: 'sum(steading_leader) < 1 or absent(steading_leader)'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'No coordinator leads: nothing new starts'
          runbook: ops/runbooks/no-leader.md
      - alert: SteadingCoordinatorIsNotReady
        expr: 'steading_coordinator_ready == 0'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} takes no requests'
          runbook: ops/runbooks/not-ready.md
      - alert: SteadingObjectStoreFails
        expr: 'sum(rate(steading_object_store_failures_total[2m])) > 0'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The object store is full or fails: jobs cannot end'
          runbook: ops/runbooks/not-ready.md
      - alert: SteadingHasTwoLeaders
        expr: 'sum(steading_leader) > 1'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} coordinators lead: there are several farms'
          runbook: ops/runbooks/two-farms.md
      - alert: SteadingHasTooFewVoters
        expr: 'count(steading_leader) - max(steading_voters) > 1'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} coordinators do not vote: the farm cannot lose one'
          runbook: ops/runbooks/voter-missing.md
      - alert: SteadingVoterIsMissing
        expr: 'max(steading_voters_silent) > 0'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} of the coordinators do not answer'
          runbook: ops/runbooks/voter-missing.md
      - alert: SteadingBackupIsOld
        expr: 'max(steading_backup_age_seconds) > 2 * 3600'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'There was no backup for {{ $value | humanizeDuration }}'
          runbook: ops/runbooks/backup-old.md
      - alert: SteadingDiskIsSlow
        expr: 'histogram_quantile(0.99, sum by (instance, le) (rate(steading_log_sync_seconds_bucket[5m]))) > 0.5 and sum by (instance) (increase(steading_log_sync_seconds_count[5m])) > 20'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The disk of {{ $labels.instance }} takes {{ $value | humanizeDuration }} to keep what is written'
          runbook: ops/runbooks/slow-disk.md
      - alert: SteadingDiskIsFull
        expr: 'steading_disk_low == 1'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has little room left, and takes no runs'
          runbook: ops/runbooks/full-disk.md
      - alert: SteadingQueueStands
        expr: 'max(steading_queue_age_seconds) > 600 and max(steading_slots) > max(steading_jobs_running)'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A job waits for {{ $value | humanizeDuration }}, though agents are idle'
          runbook: ops/runbooks/queue.md
      - alert: SteadingHasNoAgents
        expr: 'max(steading_jobs_queued) > 0 and max(steading_queue_age_seconds) > 0 and sum(steading_agents{state="connected"}) == 0'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} jobs wait, and no agent is connected'
          runbook: ops/runbooks/queue.md
      - alert: SteadingAgentIsAway
        expr: 'max(steading_agents{state="away"}) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} agents do not answer'
          runbook: ops/runbooks/agent.md
      - alert: SteadingAgentTakesNoJobs
        expr: 'steading_agent_ready == 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} takes no jobs'
          runbook: ops/runbooks/agent.md
      # A pod that gets no agent is replaced after a while, and the next one waits anew.
      - alert: SteadingPodsArePending
        expr: 'max by (pool) (max_over_time(steading_pool_pending_seconds[15m])) > 600 and sum by (pool) (steading_pool_pods{state="starting"}) > 0'
        labels: {severity: warning}
        annotations:
          summary: 'A pod of pool {{ $labels.pool }} has had no agent for {{ $value | humanizeDuration }}'
          runbook: ops/runbooks/pools.md
      - alert: SteadingPoolsFail
        expr: 'max(max_over_time(steading_pools_failing[1m])) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The leader cannot keep the pools as they should be'
          runbook: ops/runbooks/pools.md
      - alert: SteadingBridgeHasAProblem
        expr: 'max(max_over_time(steading_bridges_troubled[1m])) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Jobs of a forge may get no runners, now or within a week'
          runbook: ops/runbooks/bridge.md
      - alert: SteadingRepositoryHasAProblem
        expr: 'max(max_over_time(steading_repositories_troubled[1m])) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Pushes to a repository get no checks'
          runbook: ops/runbooks/checks.md
      - alert: SteadingRolloutIsStuck
        expr: 'max(max_over_time(steading_rollouts_stuck[1m])) > 0'
        labels: {severity: critical}
        annotations:
          summary: 'A rollout could not go back, and waits for a person'
          runbook: ops/runbooks/rollout.md
      - alert: SteadingMachinesAreTakenAway
        expr: 'sum(increase(steading_preemptions_total[1h])) > 3 and sum(increase(steading_preemptions_total[1h])) > 3 * sum(increase(steading_preemptions_total[1d])) / 24'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanize }} attempts lost their machines within an hour'
          runbook: ops/runbooks/preemptions.md
      - alert: SteadingTimeStandsStill
        expr: 'max(steading_log_ahead_seconds) > 60'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The time of the farm is ahead of its clocks, and stands still'
          runbook: ops/runbooks/certificate.md
      - alert: SteadingCertificateEnds
        expr: 'steading_certificate_life_left_ratio < 0.2'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of {{ $labels.instance }} was not renewed'
          runbook: ops/runbooks/certificate.md
