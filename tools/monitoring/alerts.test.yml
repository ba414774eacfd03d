# Run with `promtool test rules`. Each alert stays silent on healthy series, and fires on failing ones after its delay.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: NodeDown is silent
    interval: 1m
    input_series:
      - {series: 'up{job="generation",instance="a"}', values: '1x40'}
      - {series: 'generation_node_info{job="generation",instance="a"}', values: '1x40'}
      - {series: 'up{job="other",instance="b"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationNodeDown, eval_time: 30m}
  - name: NodeDown fires
    interval: 1m
    input_series:
      - {series: 'up{job="generation",instance="a"}', values: '1 0x40'}
      - {series: 'generation_node_info{job="generation",instance="a"}', values: '1 stale'}
    alert_rule_test:
      - {alertname: GenerationNodeDown, eval_time: 1m}
      - alertname: GenerationNodeDown
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: critical}
            exp_annotations:
              summary: "a cannot be scraped. Check the process, and `generation status`."
              runbook: "docs/operations/node-down.md"
  - name: NodeDown fires for a node that was never scraped
    interval: 1m
    input_series:
      - {series: 'up{job="cache",instance="a"}', values: '1x40'}
      - {series: 'generation_node_info{job="cache",instance="a"}', values: '1x40'}
      - {series: 'up{job="cache",instance="b"}', values: '0x40'}
    alert_rule_test:
      - alertname: GenerationNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: cache, instance: b, severity: critical}
            exp_annotations:
              summary: "b cannot be scraped. Check the process, and `generation status`."
              runbook: "docs/operations/node-down.md"
  - name: NodeDown fires for a cluster that was never scraped
    interval: 1m
    input_series:
      - {series: 'up{job="generation",instance="a"}', values: '0x40'}
    alert_rule_test:
      - alertname: GenerationNodeDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: critical}
            exp_annotations:
              summary: "a cannot be scraped. Check the process, and `generation status`."
              runbook: "docs/operations/node-down.md"
  - name: NodeNotReady is silent
    interval: 1m
    input_series:
      - {series: 'generation_ready{job="generation",instance="a"}', values: '1x40'}
    alert_rule_test:
      - {alertname: GenerationNodeNotReady, eval_time: 30m}
  - name: NodeNotReady fires
    interval: 1m
    input_series:
      - {series: 'generation_ready{job="generation",instance="a"}', values: '1x20 0x20'}
      - {series: 'generation_ready_strict{job="generation",instance="a"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationNodeNotReady, eval_time: 9m}
      - alertname: GenerationNodeNotReady
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "a is not ready, or has a replica that does not serve. Its /readyz/strict says why."
              runbook: "docs/operations/node-down.md#the-node-is-not-ready"
  - name: ShardsLeaderless is silent
    interval: 1m
    input_series:
      - {series: 'generation_shards_leaderless{job="generation",instance="a"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationShardsLeaderless, eval_time: 30m}
  - name: ShardsLeaderless fires
    interval: 1m
    input_series:
      - {series: 'generation_shards_leaderless{job="generation",instance="a"}', values: '2x40'}
    alert_rule_test:
      - {alertname: GenerationShardsLeaderless, eval_time: 0m}
      - alertname: GenerationShardsLeaderless
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, severity: critical}
            exp_annotations:
              summary: "Shards have no leader and refuse writes. `generation status` names the missing nodes."
              runbook: "docs/operations/lost-majority.md"
  - name: ShardsUnderReplicated is silent
    interval: 1m
    input_series:
      - {series: 'generation_shards_under_replicated{job="generation",instance="a"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationShardsUnderReplicated, eval_time: 30m}
  - name: ShardsUnderReplicated fires
    interval: 1m
    input_series:
      - {series: 'generation_shards_under_replicated{job="generation",instance="a"}', values: '1x40'}
    alert_rule_test:
      - {alertname: GenerationShardsUnderReplicated, eval_time: 9m}
      - alertname: GenerationShardsUnderReplicated
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "Shards lack a replica. Start or replace the missing node."
              runbook: "docs/operations/node-down.md"
  - name: ReplicaFailed is silent
    interval: 1m
    input_series:
      - {series: 'generation_replicas_failed{job="generation",instance="a"}', values: '0x40'}
      - {series: 'generation_journal_failed{job="generation",instance="a"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationReplicaFailed, eval_time: 30m}
  - name: ReplicaFailed fires
    interval: 1m
    input_series:
      - {series: 'generation_replicas_failed{job="generation",instance="a"}', values: '0x40'}
      - {series: 'generation_journal_failed{job="generation",instance="a"}', values: '1x40'}
    alert_rule_test:
      - {alertname: GenerationReplicaFailed, eval_time: 0m}
      - alertname: GenerationReplicaFailed
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: critical}
            exp_annotations:
              summary: "A replica or journal on a has failed. Check its log and disk, then restart it."
              runbook: "docs/operations/unfit-node.md#what-to-do"
  - name: DiskFaulty is silent
    interval: 1m
    input_series:
      - {series: 'generation_disk_full{job="generation",instance="a"}', values: '0x40'}
      - {series: 'generation_disk_hung{job="generation",instance="a"}', values: '0x40'}
      - {series: 'generation_disk_slow{job="generation",instance="a"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationDiskFaulty, eval_time: 30m}
  - name: DiskFaulty fires
    interval: 1m
    input_series:
      - {series: 'generation_disk_full{job="generation",instance="a"}', values: '1x40'}
      - {series: 'generation_disk_hung{job="generation",instance="b"}', values: '1x40'}
      - {series: 'generation_disk_slow{job="generation",instance="c"}', values: '1x40'}
    alert_rule_test:
      - {alertname: GenerationDiskFaulty, eval_time: 0m}
      - alertname: GenerationDiskFaulty
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, fault: full, severity: critical}
            exp_annotations:
              summary: "The disk of a is full, so the node hands its leaderships over."
              runbook: "docs/operations/unfit-node.md#what-to-do"
          - exp_labels: {job: generation, instance: b, fault: hung, severity: critical}
            exp_annotations:
              summary: "The disk of b is hung, so the node hands its leaderships over."
              runbook: "docs/operations/unfit-node.md#what-to-do"
          - exp_labels: {job: generation, instance: c, fault: slow, severity: critical}
            exp_annotations:
              summary: "The disk of c is slow, so the node hands its leaderships over."
              runbook: "docs/operations/unfit-node.md#what-to-do"
  - name: CoreStuck fires for ten minutes
    interval: 1m
    input_series:
      - {series: 'generation_core_stuck{job="generation",instance="a"}', values: '0x9 1 0x30'}
    alert_rule_test:
      - {alertname: GenerationCoreStuck, eval_time: 9m}
      - alertname: GenerationCoreStuck
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "A core of a was stuck, so the node handed its leaderships over. Check its log."
              runbook: "docs/operations/unfit-node.md#what-to-do"
      - {alertname: GenerationCoreStuck, eval_time: 30m}
  - name: Overloaded is silent
    interval: 1m
    input_series:
      - {series: 'generation_overloaded_cores{job="generation",instance="a"}', values: '0x27 1x3'}
    alert_rule_test:
      - {alertname: GenerationOverloaded, eval_time: 30m}
  - name: Overloaded fires
    interval: 1m
    input_series:
      - {series: 'generation_overloaded_cores{job="generation",instance="a"}', values: '1x40'}
    alert_rule_test:
      - alertname: GenerationOverloaded
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "a is offered more than it can carry. Send less, or add capacity."
              runbook: "docs/operations/overload.md#a-node-is-overloaded"
  - name: FrequentElections is silent
    interval: 1m
    input_series:
      - {series: 'generation_elections_total{job="generation",instance="a"}', values: '0x10 8x40'}
      - {series: 'generation_shards_led{job="generation",instance="a"}', values: '4x40'}
    alert_rule_test:
      - {alertname: GenerationFrequentElections, eval_time: 30m}
  - name: FrequentElections is silent while leaders follow their clients
    interval: 1m
    input_series:
      - {series: 'generation_elections_total{job="generation",instance="a"}', values: '0+2x40'}
      - {series: 'generation_transfers_to_clients_total{job="generation",instance="a"}', values: '0+1x40'}
      - {series: 'generation_shards_led{job="generation",instance="a"}', values: '4x40'}
    alert_rule_test:
      - {alertname: GenerationFrequentElections, eval_time: 30m}
  - name: FrequentElections fires
    interval: 1m
    input_series:
      - {series: 'generation_elections_total{job="generation",instance="a"}', values: '0+2x40'}
      - {series: 'generation_shards_led{job="generation",instance="a"}', values: '4x40'}
    alert_rule_test:
      - {alertname: GenerationFrequentElections, eval_time: 14m}
      - alertname: GenerationFrequentElections
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "Leaders keep changing. Look for stalls of the network, disks or processors."
              runbook: "docs/operations/network.md#leaders-keep-changing"
  - name: FollowerLagging is silent
    interval: 1m
    input_series:
      - {series: 'generation_follower_lag_entries{job="generation",instance="a",peer="2"}', values: '3x40'}
    alert_rule_test:
      - {alertname: GenerationFollowerLagging, eval_time: 30m}
  - name: FollowerLagging fires
    interval: 1m
    input_series:
      - {series: 'generation_follower_lag_entries{job="generation",instance="a",peer="2"}', values: '5000x40'}
    alert_rule_test:
      - {alertname: GenerationFollowerLagging, eval_time: 9m}
      - alertname: GenerationFollowerLagging
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, peer: "2", severity: warning}
            exp_annotations:
              summary: "Node 2 does not keep up with its leaders."
              runbook: "docs/operations/node-down.md#replicas-that-catch-up"
  - name: LinkBroken fires
    interval: 1m
    input_series:
      - {series: 'generation_peer_relayed{job="generation",instance="a",peer="2"}', values: '1x40'}
      - {series: 'generation_peer_relayed{job="generation",instance="a",peer="3"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationLinkBroken, eval_time: 4m}
      - alertname: GenerationLinkBroken
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, peer: "2", severity: warning}
            exp_annotations:
              summary: "a reaches node 2 only through a third node."
              runbook: "docs/operations/network.md"
  - name: PeerDisconnected is silent
    interval: 1m
    input_series:
      - {series: 'generation_peer_connected{job="generation",instance="a",peer="2"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationPeerDisconnected, eval_time: 30m}
  - name: PeerDisconnected fires
    interval: 1m
    input_series:
      - {series: 'generation_peer_connected{job="generation",instance="a",peer="2"}', values: '0x40'}
      - {series: 'generation_follower_lag_entries{job="generation",instance="a",peer="2"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationPeerDisconnected, eval_time: 4m}
      - alertname: GenerationPeerDisconnected
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, peer: "2", severity: warning}
            exp_annotations:
              summary: "a cannot reach its follower, node 2."
              runbook: "docs/operations/network.md"
  - name: RequestsFailing is silent
    interval: 1m
    input_series:
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="ok"}', values: '0+100x40'}
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="not_found"}', values: '0+100x40'}
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="busy"}', values: '0+1x40'}
    alert_rule_test:
      - {alertname: GenerationRequestsFailing, eval_time: 30m}
  - name: RequestsFailing fires
    interval: 1m
    input_series:
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="ok"}', values: '0+100x40'}
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="no_quorum"}', values: '0+20x40'}
    alert_rule_test:
      - {alertname: GenerationRequestsFailing, eval_time: 4m}
      - alertname: GenerationRequestsFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, severity: critical}
            exp_annotations:
              summary: "More than 5 % of the requests fail. The dashboard shows their outcomes."
              runbook: "docs/operations/overload.md#requests-fail"
  - name: RequestsFailing ends with the outage, which probes and scrapes do not hide
    interval: 15s
    input_series:
      - {series: 'generation_requests_total{job="generation",instance="a",operation="stats",outcome="ok"}', values: '0+9000x80'}
      - {series: 'generation_requests_total{job="generation",instance="a",operation="txn",outcome="no_quorum"}', values: '0+100x40 4000x40'}
    alert_rule_test:
      - alertname: GenerationRequestsFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: generation, severity: critical}
            exp_annotations:
              summary: "More than 5 % of the requests fail. The dashboard shows their outcomes."
              runbook: "docs/operations/overload.md#requests-fail"
      - {alertname: GenerationRequestsFailing, eval_time: 11m}
  - name: RequestsFailing does not fire after a short outage
    interval: 15s
    input_series:
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="ok"}', values: '0+10x80'}
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="no_quorum"}', values: '0+1000x8 8000x70'}
    alert_rule_test:
      - {alertname: GenerationRequestsFailing, eval_time: 5m}
      - {alertname: GenerationRequestsFailing, eval_time: 6m}
      - {alertname: GenerationRequestsFailing, eval_time: 7m}
  - name: RequestsFailing ignores the last rates of a dead node
    interval: 1m
    input_series:
      - {series: 'up{job="generation",instance="a"}', values: '1x10 0x20'}
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="busy"}', values: '0+100x10'}
    alert_rule_test:
      - alertname: GenerationRequestsFailing
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: generation, severity: critical}
            exp_annotations:
              summary: "More than 5 % of the requests fail. The dashboard shows their outcomes."
              runbook: "docs/operations/overload.md#requests-fail"
      - {alertname: GenerationRequestsFailing, eval_time: 11m}
  - name: HttpErrors is silent
    interval: 1m
    input_series:
      - {series: 'generation_http_responses_total{job="generation",instance="a",code="200"}', values: '0+100x40'}
      - {series: 'generation_http_responses_total{job="generation",instance="a",code="404"}', values: '0+100x40'}
      - {series: 'generation_http_responses_total{job="generation",instance="a",code="503"}', values: '0+1x40'}
      - {series: 'generation_http_responses_total{job="generation",instance="a",code="507"}', values: '0+100x40'}
    alert_rule_test:
      - {alertname: GenerationHttpErrors, eval_time: 30m}
  - name: HttpErrors fires, and ends
    interval: 1m
    input_series:
      - {series: 'generation_http_responses_total{job="generation",instance="a",code="200"}', values: '0+100x40'}
      - {series: 'generation_http_responses_total{job="generation",instance="a",code="503"}', values: '0+20x20 400x20'}
    alert_rule_test:
      - {alertname: GenerationHttpErrors, eval_time: 4m}
      - alertname: GenerationHttpErrors
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "More than 5 % of the HTTP responses of a are 5xx. The dashboard shows their codes."
              runbook: "docs/operations/overload.md#requests-fail"
      - {alertname: GenerationHttpErrors, eval_time: 22m}
  - name: MemoryNearlyFull is silent for a full cache
    interval: 1m
    input_series:
      - {series: 'generation_memory_unevictable_ratio{job="generation",instance="a"}', values: '0.1x40'}
      - {series: 'generation_memory_fullest_shard_ratio{job="generation",instance="a"}', values: '1x40'}
    alert_rule_test:
      - {alertname: GenerationMemoryNearlyFull, eval_time: 30m}
  - name: MemoryNearlyFull fires
    interval: 1m
    input_series:
      - {series: 'generation_memory_unevictable_ratio{job="generation",instance="a"}', values: '0.82x40'}
    alert_rule_test:
      - {alertname: GenerationMemoryNearlyFull, eval_time: 4m}
      - alertname: GenerationMemoryNearlyFull
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "Entries that cannot be evicted fill over 80 % of the budget of a. Raise it, delete keys, or allow eviction."
              runbook: "docs/operations/out-of-memory.md"
  - name: the quota's alerts name the database, and end when it is drained
    interval: 1m
    input_series:
      - {series: 'generation_database_quota_used_ratio{job="generation",instance="a",database="0"}', values: '0x40'}
      - {series: 'generation_database_quota_used_ratio{job="generation",instance="a",database="1"}', values: '0.85x10 0.97x10 0.1x10'}
    alert_rule_test:
      - {alertname: GenerationDatabaseAtQuota, eval_time: 9m}
      - alertname: GenerationDatabaseNearQuota
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: generation, database: "1", severity: warning}
            exp_annotations:
              summary: "Database 1 fills over 80 % of its quota. Drain its queues, delete keys, or raise the quota."
              runbook: "docs/operations/out-of-memory.md"
      - alertname: GenerationDatabaseAtQuota
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: generation, database: "1", severity: critical}
            exp_annotations:
              summary: "Database 1 is at its quota and refuses writes. Drain its queues, delete keys, or raise the quota."
              runbook: "docs/operations/out-of-memory.md"
      - {alertname: GenerationDatabaseNearQuota, eval_time: 25m}
  - name: ProcessNearMemoryLimit fires only near the limit
    interval: 1m
    input_series:
      - {series: 'generation_process_resident_memory_bytes{job="generation",instance="a"}', values: '900x10 960x10'}
      - {series: 'generation_process_memory_limit_bytes{job="generation",instance="a"}', values: '1000x21'}
    alert_rule_test:
      - {alertname: GenerationProcessNearMemoryLimit, eval_time: 10m}
      - alertname: GenerationProcessNearMemoryLimit
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: critical}
            exp_annotations:
              summary: "a takes over 95 % of its memory limit. Raise memory.limit, or lower the budget."
              runbook: "docs/operations/out-of-memory.md#the-process-is-near-its-limit"
  - name: MemoryPoolEmpty fires only when that lasts
    interval: 15s
    input_series:
      - {series: 'generation_memory_pool_empty_seconds_total{job="generation",instance="a"}', values: '0+1x40 40+5x60'}
    alert_rule_test:
      - {alertname: GenerationMemoryPoolEmpty, eval_time: 12m}
      - alertname: GenerationMemoryPoolEmpty
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "Clients of a wait for memory. See generation status --memory, or raise memory.limit."
              runbook: "docs/operations/out-of-memory.md#the-process-is-near-its-limit"
  - name: MemoryFull is silent
    interval: 1m
    input_series:
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="out_of_memory"}', values: '0+0x40'}
    alert_rule_test:
      - {alertname: GenerationMemoryFull, eval_time: 30m}
  - name: MemoryFull fires
    interval: 1m
    input_series:
      - {series: 'generation_requests_total{job="generation",instance="a",operation="put",outcome="out_of_memory"}', values: '0+5x40'}
    alert_rule_test:
      - {alertname: GenerationMemoryFull, eval_time: 4m}
      - alertname: GenerationMemoryFull
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "Writes are refused for lack of memory. Raise the budget or the quota, or delete keys."
              runbook: "docs/operations/out-of-memory.md"
  - name: MemoryFull fires for transactions, and ends
    interval: 1m
    input_series:
      - {series: 'generation_requests_total{job="generation",instance="a",operation="txn",outcome="out_of_memory"}', values: '0+5x20 100x20'}
    alert_rule_test:
      - alertname: GenerationMemoryFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "Writes are refused for lack of memory. Raise the budget or the quota, or delete keys."
              runbook: "docs/operations/out-of-memory.md"
      - {alertname: GenerationMemoryFull, eval_time: 22m}
  - name: HighLatency is silent
    interval: 1m
    input_series:
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="get",le="0.01"}', values: '0+100x40'}
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="get",le="1.0"}', values: '0+100x40'}
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="get",le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - {alertname: GenerationHighLatency, eval_time: 30m}
  - name: HighLatency fires
    interval: 1m
    input_series:
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="get",le="0.01"}', values: '0+0x40'}
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="get",le="1.0"}', values: '0+100x40'}
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="get",le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - {alertname: GenerationHighLatency, eval_time: 9m}
      - alertname: GenerationHighLatency
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "1 % of the requests take over 250 ms. See `generation diagnostics slow`."
              runbook: "docs/operations/overload.md"
  - name: HighLatency fires for txn, and ends
    interval: 1m
    input_series:
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="txn",le="0.01"}', values: '0x20 100+100x20'}
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="txn",le="1.0"}', values: '0+100x40'}
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="txn",le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - alertname: GenerationHighLatency
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "1 % of the requests take over 250 ms. See `generation diagnostics slow`."
              runbook: "docs/operations/overload.md"
      - {alertname: GenerationHighLatency, eval_time: 22m}
  - name: HighLatency fires for multi_put, and ends
    interval: 1m
    input_series:
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="multi_put",le="0.01"}', values: '0x20 100+100x20'}
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="multi_put",le="1.0"}', values: '0+100x40'}
      - {series: 'generation_request_duration_seconds_bucket{job="generation",instance="a",operation="multi_put",le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - alertname: GenerationHighLatency
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "1 % of the requests take over 250 ms. See `generation diagnostics slow`."
              runbook: "docs/operations/overload.md"
      - {alertname: GenerationHighLatency, eval_time: 22m}
  - name: JournalSlow is silent
    interval: 1m
    input_series:
      - {series: 'generation_journal_sync_duration_seconds_bucket{job="generation",instance="a",le="0.01"}', values: '0+100x40'}
      - {series: 'generation_journal_sync_duration_seconds_bucket{job="generation",instance="a",le="1.0"}', values: '0+100x40'}
      - {series: 'generation_journal_sync_duration_seconds_bucket{job="generation",instance="a",le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - {alertname: GenerationJournalSlow, eval_time: 30m}
  - name: JournalSlow fires
    interval: 1m
    input_series:
      - {series: 'generation_journal_sync_duration_seconds_bucket{job="generation",instance="a",le="0.01"}', values: '0+0x40'}
      - {series: 'generation_journal_sync_duration_seconds_bucket{job="generation",instance="a",le="1.0"}', values: '0+100x40'}
      - {series: 'generation_journal_sync_duration_seconds_bucket{job="generation",instance="a",le="+Inf"}', values: '0+100x40'}
    alert_rule_test:
      - {alertname: GenerationJournalSlow, eval_time: 9m}
      - alertname: GenerationJournalSlow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "The disk of a takes over 100 ms for 1 % of its writes."
              runbook: "docs/operations/unfit-node.md#what-to-do"
  - name: DiskLow is silent
    interval: 1m
    input_series:
      - {series: 'generation_disk_available_bytes{job="generation",instance="a"}', values: '9000000000x40'}
      - {series: 'generation_memory_used_bytes{job="generation",instance="a"}', values: '1000000000x40'}
    alert_rule_test:
      - {alertname: GenerationDiskLow, eval_time: 30m}
  - name: DiskLow fires
    interval: 1m
    input_series:
      - {series: 'generation_disk_available_bytes{job="generation",instance="a"}', values: '1100000000x40'}
      - {series: 'generation_memory_used_bytes{job="generation",instance="a"}', values: '1000000000x40'}
    alert_rule_test:
      - {alertname: GenerationDiskLow, eval_time: 4m}
      - alertname: GenerationDiskLow
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "The disk of a may have no room for new snapshots."
              runbook: "docs/operations/unfit-node.md#what-to-do"
  - name: SnapshotsFailing is silent
    interval: 1m
    input_series:
      - {series: 'generation_snapshot_failures_total{job="generation",instance="a"}', values: '0+0x40'}
    alert_rule_test:
      - {alertname: GenerationSnapshotsFailing, eval_time: 30m}
  - name: SnapshotsFailing fires
    interval: 1m
    input_series:
      - {series: 'generation_snapshot_failures_total{job="generation",instance="a"}', values: '0+60x40'}
    alert_rule_test:
      - {alertname: GenerationSnapshotsFailing, eval_time: 4m}
      - alertname: GenerationSnapshotsFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: critical}
            exp_annotations:
              summary: "a cannot write snapshots, and will refuse writes when its journal is full."
              runbook: "docs/operations/unfit-node.md#what-to-do"
  - name: BackupOverdue is silent
    interval: 1m
    input_series:
      - {series: 'generation_backup_age_seconds{job="generation",instance="a"}', values: '600x40'}
      - {series: 'generation_backup_age_seconds{job="generation",instance="b"}', values: '90000x40'}
      - {series: 'generation_backup_interval_seconds{job="generation",instance="a"}', values: '3600x40'}
    alert_rule_test:
      - {alertname: GenerationBackupOverdue, eval_time: 30m}
  - name: BackupOverdue fires
    interval: 1m
    input_series:
      - {series: 'generation_backup_age_seconds{job="generation",instance="a"}', values: '9000x40'}
      - {series: 'generation_backup_interval_seconds{job="generation",instance="a"}', values: '3600x40'}
    alert_rule_test:
      - {alertname: GenerationBackupOverdue, eval_time: 9m}
      - alertname: GenerationBackupOverdue
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "The newest backup is older than two intervals. See `generation status`."
              runbook: "docs/operations/back-up.md#scheduled-backups-fail-or-are-late"
  - name: BackupFailing is silent
    interval: 1m
    input_series:
      - {series: 'generation_backup_failure_age_seconds{job="generation",instance="a"}', values: '9000x40'}
      - {series: 'generation_backup_age_seconds{job="generation",instance="b"}', values: '600x40'}
    alert_rule_test:
      - {alertname: GenerationBackupFailing, eval_time: 30m}
  - name: BackupFailing fires
    interval: 1m
    input_series:
      - {series: 'generation_backup_failure_age_seconds{job="generation",instance="a"}', values: '30x40'}
    alert_rule_test:
      - {alertname: GenerationBackupFailing, eval_time: 14m}
      - alertname: GenerationBackupFailing
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, severity: warning}
            exp_annotations:
              summary: "No backup has succeeded since the last failure. `generation status` shows the error."
              runbook: "docs/operations/back-up.md#scheduled-backups-fail-or-are-late"
  - name: CertificateExpiring is silent
    interval: 1m
    input_series:
      - {series: 'generation_certificate_expiry_timestamp_seconds{job="generation",instance="a",certificate="node"}', values: '9000000x40'}
    alert_rule_test:
      - {alertname: GenerationCertificateExpiring, eval_time: 30m}
  - name: CertificateExpiring fires
    interval: 1m
    input_series:
      - {series: 'generation_certificate_expiry_timestamp_seconds{job="generation",instance="a",certificate="node"}', values: '2500000x40'}
    alert_rule_test:
      - {alertname: GenerationCertificateExpiring, eval_time: 9m}
      - alertname: GenerationCertificateExpiring
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, certificate: node, severity: warning}
            exp_annotations:
              summary: "The node certificate of a expires within 30 days."
              runbook: "docs/operations/certificates.md"
  - name: ClockSkew is silent
    interval: 1m
    input_series:
      - {series: 'generation_clock_skew_seconds{job="generation",instance="a"}', values: '0.01x40'}
    alert_rule_test:
      - {alertname: GenerationClockSkew, eval_time: 30m}
  - name: ClockSkew fires
    interval: 1m
    input_series:
      - {series: 'generation_clock_skew_seconds{job="generation",instance="a"}', values: '0.8x40'}
    alert_rule_test:
      - {alertname: GenerationClockSkew, eval_time: 4m}
      - alertname: GenerationClockSkew
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "The clock of a is off. At one second the node is given no leaderships."
              runbook: "docs/operations/unfit-node.md#what-to-do"
  - name: AccessPolicyError is silent
    interval: 1m
    input_series:
      - {series: 'generation_access_policy_error{job="generation",instance="a"}', values: '0x40'}
    alert_rule_test:
      - {alertname: GenerationAccessPolicyError, eval_time: 30m}
  - name: AccessPolicyError fires
    interval: 1m
    input_series:
      - {series: 'generation_access_policy_error{job="generation",instance="a"}', values: '1x40'}
    alert_rule_test:
      - {alertname: GenerationAccessPolicyError, eval_time: 4m}
      - alertname: GenerationAccessPolicyError
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: generation, instance: a, severity: warning}
            exp_annotations:
              summary: "a cannot load the newest access policy. Check its log."
              runbook: "docs/operations/troubleshooting.md#the-access-policy-does-not-load"
