# Checks that each alert fires and then resolves. Run `promtool test rules ops/monitoring/alerts.test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'steading_pool_pending_seconds{pool="agents"}', values: '0+60x14 0+60x4 0x10'}
      - {series: 'steading_pool_pods{pool="agents",state="starting"}', values: '1x19 0x10'}
      # This pool scales up constantly, but every pod starts in time, so no alert fires.
      - {series: 'steading_pool_pending_seconds{pool="reports"}', values: '90x30'}
      - {series: 'steading_pool_pods{pool="reports",state="starting"}', values: '5x30'}
      - {series: 'steading_pools_failing', values: '1x14 0x15'}
      - {series: 'steading_bridges_troubled', values: '1x14 0x15'}
      - {series: 'steading_repositories_troubled', values: '1x14 0x15'}
      - {series: 'steading_rollouts_stuck', values: '1x14 0x15'}
    alert_rule_test:
      - eval_time: 12m
        alertname: SteadingBridgeHasAProblem
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 'A runner bridge is failing, or its runner version is about to expire', runbook: ops/runbooks/bridge.md}
      - {eval_time: 20m, alertname: SteadingBridgeHasAProblem}
      - eval_time: 12m
        alertname: SteadingRepositoryHasAProblem
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 'Pushes to a repository are not getting commit statuses', runbook: ops/runbooks/checks.md}
      - {eval_time: 20m, alertname: SteadingRepositoryHasAProblem}
      - eval_time: 1m
        alertname: SteadingRolloutIsStuck
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: 'A rollout is stuck and must be resolved manually', runbook: ops/runbooks/rollout.md}
      - {eval_time: 20m, alertname: SteadingRolloutIsStuck}
      - {eval_time: 9m, alertname: SteadingPodsArePending}
      - eval_time: 11m
        alertname: SteadingPodsArePending
        exp_alerts:
          - exp_labels: {severity: warning, pool: agents}
            exp_annotations: {summary: 'A pod in pool agents has not started an agent after 11m 0s', runbook: ops/runbooks/pools.md}
      - eval_time: 17m
        alertname: SteadingPodsArePending
        exp_alerts:
          - exp_labels: {severity: warning, pool: agents}
            exp_annotations: {summary: 'A pod in pool agents has not started an agent after 14m 0s', runbook: ops/runbooks/pools.md}
      - {eval_time: 21m, alertname: SteadingPodsArePending}
      - eval_time: 12m
        alertname: SteadingPoolsFail
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 'The leader cannot autoscale the pools', runbook: ops/runbooks/pools.md}
      - {eval_time: 20m, alertname: SteadingPoolsFail}
  - interval: 1m
    input_series:
      - {series: 'steading_leader{instance="a"}', values: '1 0x5 1x20'}
      - {series: 'steading_leader{instance="b"}', values: '0x26'}
    alert_rule_test:
      - eval_time: 4m
        alertname: SteadingHasNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: 'The cluster has no leader, so no new runs or jobs can start', runbook: ops/runbooks/no-leader.md}
      - {eval_time: 10m, alertname: SteadingHasNoLeader}
  - interval: 1m
    input_series:
      - {series: 'steading_voters_silent{instance="a"}', values: '0 1x9 0x20'}
    alert_rule_test:
      - eval_time: 8m
        alertname: SteadingVoterIsMissing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: 'Coordinators not responding to the leader: 1', runbook: ops/runbooks/voter-missing.md}
      - {eval_time: 15m, alertname: SteadingVoterIsMissing}
  - interval: 1m
    input_series:
      - {series: 'steading_log_sync_seconds_bucket{instance="a", le="0.5"}', values: '0x60'}
      - {series: 'steading_log_sync_seconds_bucket{instance="a", le="1"}', values: '0+60x20 1200x40'}
      - {series: 'steading_log_sync_seconds_bucket{instance="a", le="+Inf"}', values: '0+60x20 1200x40'}
      - {series: 'steading_log_sync_seconds_count{instance="a"}', values: '0+60x20 1200x40'}
    alert_rule_test:
      - eval_time: 15m
        alertname: SteadingDiskIsSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: 'Disk syncs on coordinator a take 995ms (99th percentile)', runbook: ops/runbooks/slow-disk.md}
      - {eval_time: 40m, alertname: SteadingDiskIsSlow}
  - interval: 1m
    input_series:
      - {series: 'steading_disk_low{instance="a"}', values: '0 1x9 0x20'}
    alert_rule_test:
      - eval_time: 8m
        alertname: SteadingDiskIsFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: 'The disk of coordinator a is nearly full or not writable', runbook: ops/runbooks/full-disk.md}
      - {eval_time: 15m, alertname: SteadingDiskIsFull}
  - interval: 1m
    input_series:
      - {series: 'steading_queue_age_seconds{instance="a"}', values: '700x9 0x20'}
      - {series: 'steading_slots{instance="a"}', values: '4x30'}
      - {series: 'steading_jobs_running{instance="a"}', values: '1x30'}
    alert_rule_test:
      - eval_time: 8m
        alertname: SteadingQueueStands
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 'A job has been queued for 11m 40s although slots are free', runbook: ops/runbooks/queue.md}
      - {eval_time: 15m, alertname: SteadingQueueStands}
  - interval: 1m
    input_series:
      - {series: 'steading_jobs_queued{instance="a"}', values: '2x30'}
      - {series: 'steading_queue_age_seconds{instance="a"}', values: '9x20 0x9'}
      - {series: 'steading_agents{instance="a", state="connected"}', values: '0x9 1x10 0x9'}
    alert_rule_test:
      - eval_time: 8m
        alertname: SteadingHasNoAgents
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: 'No agent is connected; jobs queued: 2', runbook: ops/runbooks/queue.md}
      - {eval_time: 15m, alertname: SteadingHasNoAgents}
      # At this point only untrusted jobs are queued, and they do not count toward the queue age.
      - {eval_time: 29m, alertname: SteadingHasNoAgents}
  - interval: 1m
    input_series:
      - {series: 'steading_agent_ready{instance="a"}', values: '0x15 1x20'}
    alert_rule_test:
      - eval_time: 12m
        alertname: SteadingAgentTakesNoJobs
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: 'Agent a is not accepting jobs', runbook: ops/runbooks/agent.md}
      - {eval_time: 20m, alertname: SteadingAgentTakesNoJobs}
  - interval: 1m
    input_series:
      - {series: 'steading_preemptions_total{instance="a"}', values: '0x1500 0+1x30 30x600'}
    alert_rule_test:
      - eval_time: 1540m
        alertname: SteadingMachinesAreTakenAway
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: '30 job attempts were preempted in the last hour', runbook: ops/runbooks/preemptions.md}
      - {eval_time: 1700m, alertname: SteadingMachinesAreTakenAway}
  - interval: 1m
    input_series:
      - {series: 'steading_certificate_life_left_ratio{instance="a"}', values: '0.1x90 0.9x60'}
    alert_rule_test:
      - eval_time: 80m
        alertname: SteadingCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, instance: a}
            exp_annotations: {summary: 'The certificate of a was not renewed and will expire soon', runbook: ops/runbooks/certificate.md}
      - {eval_time: 100m, alertname: SteadingCertificateEnds}
  - interval: 1m
    input_series:
      - {series: 'steading_log_ahead_seconds{instance="a"}', values: '900-60x15 0x9'}
    alert_rule_test:
      - eval_time: 8m
        alertname: SteadingTimeStandsStill
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 'Time on the farm is frozen until the clocks catch up', runbook: ops/runbooks/certificate.md}
      - {eval_time: 16m, alertname: SteadingTimeStandsStill}
  - interval: 1m
    input_series:
      - {series: 'steading_coordinator_ready{instance="a"}', values: '0x9 1x20'}
    alert_rule_test:
      - eval_time: 8m
        alertname: SteadingCoordinatorIsNotReady
        exp_alerts:
          - exp_labels: {severity: critical, instance: a}
            exp_annotations: {summary: 'Coordinator a is not ready', runbook: ops/runbooks/not-ready.md}
      - {eval_time: 15m, alertname: SteadingCoordinatorIsNotReady}
  - interval: 1m
    input_series:
      - {series: 'steading_object_store_failures_total{instance="a"}', values: '0+30x10 300x10'}
    alert_rule_test:
      - eval_time: 8m
        alertname: SteadingObjectStoreFails
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: 'The object store is full or failing, so jobs cannot finish', runbook: ops/runbooks/not-ready.md}
      - {eval_time: 15m, alertname: SteadingObjectStoreFails}
  - interval: 1m
    input_series:
      - {series: 'steading_backup_age_seconds{instance="a"}', values: '0+60x140 0+60x20'}
      - {series: 'steading_backup_age_seconds{instance="b"}', values: '0x160'}
    alert_rule_test:
      - {eval_time: 119m, alertname: SteadingBackupIsOld}
      - eval_time: 130m
        alertname: SteadingBackupIsOld
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 'No backup has succeeded for 2h 10m 0s', runbook: ops/runbooks/backup-old.md}
      - {eval_time: 145m, alertname: SteadingBackupIsOld}
  - interval: 1m
    input_series:
      - {series: 'steading_agents{instance="a", state="away"}', values: '2x15 0x20'}
    alert_rule_test:
      - eval_time: 12m
        alertname: SteadingAgentIsAway
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: 'Agents offline: 2', runbook: ops/runbooks/agent.md}
      - {eval_time: 20m, alertname: SteadingAgentIsAway}
  - interval: 1m
    input_series:
      - {series: 'steading_leader{instance="a"}', values: '1x30'}
      - {series: 'steading_leader{instance="b"}', values: '1x9 0x20'}
    alert_rule_test:
      - eval_time: 5m
        alertname: SteadingHasTwoLeaders
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: '2 coordinators are leaders, so there is more than one farm', runbook: ops/runbooks/two-farms.md}
      - {eval_time: 15m, alertname: SteadingHasTwoLeaders}
  - interval: 1m
    input_series:
      - {series: 'steading_leader{instance="a"}', values: '1x50'}
      - {series: 'steading_leader{instance="b"}', values: '0x50'}
      - {series: 'steading_leader{instance="c"}', values: '0x50'}
      - {series: 'steading_voters{instance="a"}', values: '1x25 3x25'}
    alert_rule_test:
      - eval_time: 20m
        alertname: SteadingHasTooFewVoters
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations: {summary: '2 coordinators are not voters, so the farm tolerates fewer failures', runbook: ops/runbooks/voter-missing.md}
      - {eval_time: 30m, alertname: SteadingHasTooFewVoters}
