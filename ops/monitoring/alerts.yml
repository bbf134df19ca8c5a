# Prometheus alerting rules for Steading. Each alert's `runbook` annotation names its page in ops/runbooks.
groups:
  - name: steading
    rules:
      - alert: SteadingHasNoLeader
        expr: 'sum(steading_leader) < 1 or absent(steading_leader)'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The cluster has no leader, so no new runs or jobs can start'
          runbook: ops/runbooks/no-leader.md
      - alert: SteadingCoordinatorIsNotReady
        expr: 'steading_coordinator_ready == 0'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Coordinator {{ $labels.instance }} is not ready'
          runbook: ops/runbooks/not-ready.md
      - alert: SteadingObjectStoreFails
        expr: 'sum(rate(steading_object_store_failures_total[2m])) > 0'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The object store is full or failing, so jobs cannot finish'
          runbook: ops/runbooks/not-ready.md
      - alert: SteadingHasTwoLeaders
        expr: 'sum(steading_leader) > 1'
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} coordinators are leaders, so there is more than one farm'
          runbook: ops/runbooks/two-farms.md
      - alert: SteadingHasTooFewVoters
        expr: 'count(steading_leader) - max(steading_voters) > 1'
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} coordinators are not voters, so the farm tolerates fewer failures'
          runbook: ops/runbooks/voter-missing.md
      - alert: SteadingVoterIsMissing
        expr: 'max(steading_voters_silent) > 0'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Coordinators not responding to the leader: {{ $value }}'
          runbook: ops/runbooks/voter-missing.md
      - alert: SteadingBackupIsOld
        expr: 'max(steading_backup_age_seconds) > 2 * 3600'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'No backup has succeeded for {{ $value | humanizeDuration }}'
          runbook: ops/runbooks/backup-old.md
      - alert: SteadingDiskIsSlow
        expr: 'histogram_quantile(0.99, sum by (instance, le) (rate(steading_log_sync_seconds_bucket[5m]))) > 0.5 and sum by (instance) (increase(steading_log_sync_seconds_count[5m])) > 20'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Disk syncs on coordinator {{ $labels.instance }} take {{ $value | humanizeDuration }} (99th percentile)'
          runbook: ops/runbooks/slow-disk.md
      - alert: SteadingDiskIsFull
        expr: 'steading_disk_low == 1'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'The disk of coordinator {{ $labels.instance }} is nearly full or not writable'
          runbook: ops/runbooks/full-disk.md
      - alert: SteadingQueueStands
        expr: 'max(steading_queue_age_seconds) > 600 and max(steading_slots) > max(steading_jobs_running)'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A job has been queued for {{ $value | humanizeDuration }} although slots are free'
          runbook: ops/runbooks/queue.md
      - alert: SteadingHasNoAgents
        expr: 'max(steading_jobs_queued) > 0 and max(steading_queue_age_seconds) > 0 and sum(steading_agents{state="connected"}) == 0'
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'No agent is connected; jobs queued: {{ $value }}'
          runbook: ops/runbooks/queue.md
      - alert: SteadingAgentIsAway
        expr: 'max(steading_agents{state="away"}) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Agents offline: {{ $value }}'
          runbook: ops/runbooks/agent.md
      - alert: SteadingAgentTakesNoJobs
        expr: 'steading_agent_ready == 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Agent {{ $labels.instance }} is not accepting jobs'
          runbook: ops/runbooks/agent.md
      # The leader replaces a pod whose agent does not start, which resets the metric. `max_over_time` keeps
      # the alert firing across replacements.
      - alert: SteadingPodsArePending
        expr: 'max by (pool) (max_over_time(steading_pool_pending_seconds[15m])) > 600 and sum by (pool) (steading_pool_pods{state="starting"}) > 0'
        labels: {severity: warning}
        annotations:
          summary: 'A pod in pool {{ $labels.pool }} has not started an agent after {{ $value | humanizeDuration }}'
          runbook: ops/runbooks/pools.md
      - alert: SteadingPoolsFail
        expr: 'max(max_over_time(steading_pools_failing[1m])) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The leader cannot autoscale the pools'
          runbook: ops/runbooks/pools.md
      - alert: SteadingBridgeHasAProblem
        expr: 'max(max_over_time(steading_bridges_troubled[1m])) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'A runner bridge is failing, or its runner version is about to expire'
          runbook: ops/runbooks/bridge.md
      - alert: SteadingRepositoryHasAProblem
        expr: 'max(max_over_time(steading_repositories_troubled[1m])) > 0'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Pushes to a repository are not getting commit statuses'
          runbook: ops/runbooks/checks.md
      - alert: SteadingRolloutIsStuck
        expr: 'max(max_over_time(steading_rollouts_stuck[1m])) > 0'
        labels: {severity: critical}
        annotations:
          summary: 'A rollout is stuck and must be resolved manually'
          runbook: ops/runbooks/rollout.md
      - alert: SteadingMachinesAreTakenAway
        expr: 'sum(increase(steading_preemptions_total[1h])) > 3 and sum(increase(steading_preemptions_total[1h])) > 3 * sum(increase(steading_preemptions_total[1d])) / 24'
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanize }} job attempts were preempted in the last hour'
          runbook: ops/runbooks/preemptions.md
      - alert: SteadingTimeStandsStill
        expr: 'max(steading_log_ahead_seconds) > 60'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Time on the farm is frozen until the clocks catch up'
          runbook: ops/runbooks/certificate.md
      - alert: SteadingCertificateEnds
        expr: 'steading_certificate_life_left_ratio < 0.2'
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of {{ $labels.instance }} was not renewed and will expire soon'
          runbook: ops/runbooks/certificate.md
