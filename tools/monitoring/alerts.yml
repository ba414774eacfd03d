# Prometheus alert rules for Generation. Each cluster must be scraped as a job of its own, at least once a minute.
# `runbook` is the page of the manual that says what to do. The Debian package has it under /usr/share/doc/generation.
groups:
  - name: generation
    rules:
      # Rates of the last minute, or of the last two scrapes if there were fewer in it, so that an alert ends with its cause.
      - record: generation:requests:rate
        expr: >-
          sum by (job, operation, outcome) (
            (rate(generation_requests_total[1m]) or irate(generation_requests_total[3m]))
            unless on (job, instance) up == 0)
      - record: generation:request_duration_bucket:rate
        expr: >-
          sum by (job, operation, le) (
            (rate(generation_request_duration_seconds_bucket[1m]) or irate(generation_request_duration_seconds_bucket[3m]))
            unless on (job, instance) up == 0)
      - record: generation:journal_sync_bucket:rate
        expr: >-
          sum by (job, instance, le) (
            (rate(generation_journal_sync_duration_seconds_bucket[1m]) or irate(generation_journal_sync_duration_seconds_bucket[3m]))
            unless on (job, instance) up == 0)
      - record: generation:http_responses:rate
        expr: >-
          sum by (job, instance, code) (
            (rate(generation_http_responses_total[1m]) or irate(generation_http_responses_total[3m]))
            unless on (job, instance) up == 0)
      # A job is known by any node that was scraped in the last day, or else by its name.
      - alert: GenerationNodeDown
        expr: >-
          up == 0 and on (job) (max_over_time(generation_node_info[1d]) or up{job=~"(.*/)?generation.*"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped. Check the process, and `generation status`."
          runbook: "docs/operations/node-down.md"
      - alert: GenerationNodeNotReady
        expr: generation_ready == 0 or generation_ready_strict == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready, or has a replica that does not serve. Its /readyz/strict says why."
          runbook: "docs/operations/node-down.md#the-node-is-not-ready"
      - alert: GenerationShardsLeaderless
        expr: max by (job) (generation_shards_leaderless) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shards have no leader and refuse writes. `generation status` names the missing nodes."
          runbook: "docs/operations/lost-majority.md"
      - alert: GenerationShardsUnderReplicated
        expr: sum by (job) (generation_shards_under_replicated) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Shards lack a replica. Start or replace the missing node."
          runbook: "docs/operations/node-down.md"
      - alert: GenerationReplicaFailed
        expr: generation_replicas_failed + generation_journal_failed > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A replica or journal on {{ $labels.instance }} has failed. Check its log and disk, then restart it."
          runbook: "docs/operations/unfit-node.md#what-to-do"
      - alert: GenerationDiskFaulty
        expr: |
          label_replace(generation_disk_full == 1, "fault", "full", "", "")
          or label_replace(generation_disk_hung == 1, "fault", "hung", "", "")
          or label_replace(generation_disk_slow == 1, "fault", "slow", "", "")
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $labels.fault }}, so the node hands its leaderships over."
          runbook: "docs/operations/unfit-node.md#what-to-do"
      # A core that stays stuck fails the scrape, which raises GenerationNodeDown.
      - alert: GenerationCoreStuck
        expr: max_over_time(generation_core_stuck[10m]) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A core of {{ $labels.instance }} was stuck, so the node handed its leaderships over. Check its log."
          runbook: "docs/operations/unfit-node.md#what-to-do"
      - alert: GenerationOverloaded
        expr: generation_overloaded_cores > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is offered more than it can carry. Send less, or add capacity."
          runbook: "docs/operations/overload.md#a-node-is-overloaded"
      # A leader that follows its clients causes two elections, there and back.
      - alert: GenerationFrequentElections
        expr: >-
          sum by (job) (increase(generation_elections_total[10m]))
          - 2 * (sum by (job) (increase(generation_transfers_to_clients_total[10m])) or 0 * sum by (job) (generation_shards_led))
          > 2 * sum by (job) (generation_shards_led)
          and sum by (job) (increase(generation_elections_total[4m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Leaders keep changing. Look for stalls of the network, disks or processors."
          runbook: "docs/operations/network.md#leaders-keep-changing"
      - alert: GenerationFollowerLagging
        expr: max by (job, peer) (generation_follower_lag_entries) > 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} does not keep up with its leaders."
          runbook: "docs/operations/node-down.md#replicas-that-catch-up"
      - alert: GenerationPeerDisconnected
        expr: generation_peer_connected == 0 and on (job, instance, peer) generation_follower_lag_entries
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reach its follower, node {{ $labels.peer }}."
          runbook: "docs/operations/network.md"
      - alert: GenerationLinkBroken
        expr: generation_peer_relayed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches node {{ $labels.peer }} only through a third node."
          runbook: "docs/operations/network.md"
      - alert: GenerationRequestsFailing
        expr: >-
          sum by (job) (generation:requests:rate{
            operation=~"get|put|delete|incr|touch|txn|txn_read|job|query|multi_.*|delete_prefix|keys|entries|scan|count|open_session",
            outcome=~"busy|no_quorum|in_doubt|deadline_exceeded|read_only|disk_failed|internal"})
          / sum by (job) (generation:requests:rate{
            operation=~"get|put|delete|incr|touch|txn|txn_read|job|query|multi_.*|delete_prefix|keys|entries|scan|count|open_session"}) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "More than 5 % of the requests fail. The dashboard shows their outcomes."
          runbook: "docs/operations/overload.md#requests-fail"
      # 507 is a full shard, which has an alert of its own.
      - alert: GenerationHttpErrors
        expr: >-
          sum by (job, instance) (generation:http_responses:rate{code=~"5..", code!="507"})
          / sum by (job, instance) (generation:http_responses:rate) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "More than 5 % of the HTTP responses of {{ $labels.instance }} are 5xx. The dashboard shows their codes."
          runbook: "docs/operations/overload.md#requests-fail"
      - alert: GenerationMemoryNearlyFull
        expr: generation_memory_unevictable_ratio >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Entries that cannot be evicted fill over 80 % of the budget of {{ $labels.instance }}. Raise it, delete keys, or allow eviction."
          runbook: "docs/operations/out-of-memory.md"
      - alert: GenerationProcessNearMemoryLimit
        expr: generation_process_resident_memory_bytes / generation_process_memory_limit_bytes > 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} takes over 95 % of its memory limit. Raise memory.limit, or lower the budget."
          runbook: "docs/operations/out-of-memory.md#the-process-is-near-its-limit"
      - alert: GenerationMemoryPoolEmpty
        expr: rate(generation_memory_pool_empty_seconds_total[1m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.instance }} wait for memory. See generation status --memory, or raise memory.limit."
          runbook: "docs/operations/out-of-memory.md#the-process-is-near-its-limit"
      - alert: GenerationDatabaseNearQuota
        expr: max by (job, database) (generation_database_quota_used_ratio) >= 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Database {{ $labels.database }} fills over 80 % of its quota. Drain its queues, delete keys, or raise the quota."
          runbook: "docs/operations/out-of-memory.md"
      - alert: GenerationDatabaseAtQuota
        expr: max by (job, database) (generation_database_quota_used_ratio) >= 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Database {{ $labels.database }} is at its quota and refuses writes. Drain its queues, delete keys, or raise the quota."
          runbook: "docs/operations/out-of-memory.md"
      - alert: GenerationMemoryFull
        expr: sum by (job) (generation:requests:rate{outcome="out_of_memory"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Writes are refused for lack of memory. Raise the budget or the quota, or delete keys."
          runbook: "docs/operations/out-of-memory.md"
      - alert: GenerationHighLatency
        expr: >-
          histogram_quantile(0.99, sum by (job, le) (generation:request_duration_bucket:rate{
            operation=~"get|put|delete|incr|touch|txn|txn_read|job|query|multi_.*"})) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the requests take over 250 ms. See `generation diagnostics slow`."
          runbook: "docs/operations/overload.md"
      - alert: GenerationJournalSlow
        expr: histogram_quantile(0.99, generation:journal_sync_bucket:rate) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} takes over 100 ms for 1 % of its writes."
          runbook: "docs/operations/unfit-node.md#what-to-do"
      - alert: GenerationDiskLow
        expr: generation_disk_available_bytes < generation_memory_used_bytes + 256 * 1024 * 1024
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} may have no room for new snapshots."
          runbook: "docs/operations/unfit-node.md#what-to-do"
      - alert: GenerationSnapshotsFailing
        expr: rate(generation_snapshot_failures_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write snapshots, and will refuse writes when its journal is full."
          runbook: "docs/operations/unfit-node.md#what-to-do"
      - alert: GenerationBackupOverdue
        expr: min by (job) (generation_backup_age_seconds) > 2 * max by (job) (generation_backup_interval_seconds)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup is older than two intervals. See `generation status`."
          runbook: "docs/operations/back-up.md#scheduled-backups-fail-or-are-late"
      - alert: GenerationBackupFailing
        expr: >-
          min by (job) (generation_backup_failure_age_seconds)
          unless min by (job) (generation_backup_age_seconds) < min by (job) (generation_backup_failure_age_seconds)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No backup has succeeded since the last failure. `generation status` shows the error."
          runbook: "docs/operations/back-up.md#scheduled-backups-fail-or-are-late"
      - alert: GenerationCertificateExpiring
        expr: generation_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 30 days."
          runbook: "docs/operations/certificates.md"
      - alert: GenerationClockSkew
        expr: generation_clock_skew_seconds > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is off. At one second the node is given no leaderships."
          runbook: "docs/operations/unfit-node.md#what-to-do"
      - alert: GenerationAccessPolicyError
        expr: generation_access_policy_error == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load the newest access policy. Check its log."
          runbook: "docs/operations/troubleshooting.md#the-access-policy-does-not-load"
