# Alerting rules for FirnDB. The labels `namespace` (optional) and `job` identify a store: a single server, a cluster, or
# all shards of a sharded store. A job may have any name, and one Prometheus may scrape several stores. Only the metrics
# of a sharded store have the label `shard`.
# `severity: page` needs immediate action; `severity: ticket` can wait for working hours.
#
# Test changes with `promtool test rules alerts_test.yml`. tests/it/server/deploy.rs checks that every metric exists,
# and that every rule has a test that causes its condition.
groups:
  - name: firn
    rules:
      # `up` does not say what a target is. A job counts if it is named `firn`, or has had a FirnDB server within a day.
      - alert: FirnNodeDown
        expr: up{job="firn"} == 0 or (up == 0 and on (namespace, job) last_over_time(firn_build_info[1d]))
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is down"
          description: "Prometheus cannot scrape this node. A cluster stays available while it has a quorum. Check the node's log. If its disk is lost, remove the node and join an empty one."

      # Only a server that has started has firn_last_version. A store without targets is forgotten after an hour.
      - alert: FirnNobodyAnswers
        expr: >-
          (
            count by (namespace, job) (up{job="firn"} or (up and on (namespace, job) last_over_time(firn_build_info[1d])))
            or count by (namespace, job) (last_over_time(firn_build_info[1h]) or firn_starting)
            or (absent(up{job="firn"}) and on () absent(last_over_time(firn_build_info[1d]) or firn_starting))
          )
          unless on (namespace, job) firn_last_version
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "All FirnDB servers are unreachable"
          description: "Check the hosts and the network first, then the server logs. If the job has no targets, check the scrape configuration of Prometheus."

      - alert: FirnNodeStarting
        expr: firn_starting == 1
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is still recovering or waiting to join"
          description: "The node's log shows what it does or waits for. A node that joins needs a leader at one of the addresses in `join`."

      - alert: FirnTwoClusters
        expr: sum by (namespace, job, shard) (firn_raft_is_leader) > 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "More than one leader: this job contains separate clusters"
          description: "Unless the job scrapes several clusters on purpose, their data is diverging. Run `firn cluster status` on every node to see which cluster it belongs to. Send all clients to one cluster and export the missing data from the other. Only then run `firn cluster rejoin` for the other cluster's nodes."

      - alert: FirnMemberDown
        expr: sum by (namespace, job, shard, node, peer) (firn_raft_member_state{state!="live"} and on (namespace, job, instance) firn_raft_is_leader == 1) > 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "Node {{ $labels.node }} ({{ $labels.peer }}) is suspect or dead"
          description: "`firn cluster status` shows the reason. If the node is running, check that the leader can reach its peer address."

      - alert: FirnOneMoreFailureStops
        expr: max by (namespace, job, shard) (firn_raft_failures_tolerated) == 0 and min by (namespace, job, shard) (firn_raft_voters_down) > 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The cluster loses quorum if one more node fails"
          description: "Restore a failed node, or remove it and join a new one, before any other maintenance."

      - alert: FirnNoLeader
        expr: max by (namespace, job, shard) (firn_raft_is_leader) == 0
        for: 15s
        labels: {severity: page}
        annotations:
          summary: "The cluster has no leader: writes and linearizable reads fail"
          description: "A majority of the voters must be running and able to reach each other's peer addresses. Run `firn cluster status` on any node to see its view of the cluster."

      - alert: FirnNodeNotReady
        expr: firn_raft_ready == 0
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is not ready: it has no leader or is lagging"
          description: "`/readyz?verbose` on the node shows the failed check."

      - alert: FirnLeaderChangesOften
        expr: max by (namespace, job, shard) (increase(firn_raft_leader_changes_total[10m])) > 5
        labels: {severity: ticket}
        annotations:
          summary: "More than 5 leader changes in 10 minutes"
          description: "A slow disk or network can trigger elections. Check the log fsync latency and the setting cluster.election_timeout."

      - alert: FirnNodeBehind
        expr: max by (namespace, job, shard, node, peer) (firn_raft_lag_entries) > 10000
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Node {{ $labels.node }} ({{ $labels.peer }}) lags by more than 10,000 log entries"
          description: "The node cannot take over from a failed node until it catches up. Check its disk and network. The leader sends it a snapshot if the log no longer has the missing entries."

      - alert: FirnStandbyBehind
        expr: max by (namespace, job, shard, node) (firn_standby_lag_seconds) > 60
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The standby {{ $labels.node }} lacks the writes of the last {{ $value | humanizeDuration }}"
          description: "A recovery from it would lose them. Check that it is running, and that its link to the voters can carry their write rate. It catches up by itself."

      - alert: FirnErrors
        expr: >-
          sum by (namespace, job, code) (rate(firn_requests_total{code=~"internal|io_error|corruption|overloaded|log_poisoned|disk_full|deadline_exceeded|no_leader|outcome_unknown|wrong_shard|key_locked"}[5m]))
          / on (namespace, job) group_left sum by (namespace, job) (rate(firn_requests_total[5m])) > 0.01
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail with {{ $labels.code }}"
          description: "See docs/reference/errors.md for the cause of this error code and what to do."

      - alert: FirnSlowRequests
        expr: histogram_quantile(0.99, sum by (namespace, job, op, le) (rate(firn_request_duration_seconds_bucket[5m]))) > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The p99 latency of {{ $labels.op }} requests is {{ $value | humanizeDuration }}"
          description: "Check the log fsync latency, write stalls and compaction debt."

      - alert: FirnWorkQueueDelay
        expr: firn_work_queue_delay_seconds > 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Large requests on {{ or $labels.pod $labels.instance }} wait {{ $value | humanizeDuration }} for a CPU"
          description: "Clients send more ranges, batches, scripts or searches than its CPUs can serve. Send fewer, or add CPUs."

      - alert: FirnSlowLogSync
        expr: >-
          rate(firn_raft_log_fsync_duration_seconds_sum[5m]) / rate(firn_raft_log_fsync_duration_seconds_count[5m]) > 0.1
          or rate(firn_wal_fsync_duration_seconds_sum[5m]) / rate(firn_wal_fsync_duration_seconds_count[5m]) > 0.1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "The mean log fsync latency on {{ or $labels.pod $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "Every durable write waits for this fsync. Run `firn doctor` to measure the disk."

      - alert: FirnWritesStall
        expr: rate(firn_write_stall_seconds_sum[5m]) > 0.1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Writes on {{ or $labels.pod $labels.instance }} are stalled by flushes and compactions"
          description: "Clients write faster than the disk can flush and compact. Reduce the write rate or use a faster disk."

      # Less than 10% can still be written, or less than 40% and the last hour's trend uses that up within four hours.
      - alert: FirnDiskFilling
        expr: >-
          firn_disk_writable_bytes / firn_disk_capacity_bytes < 0.1
          or (firn_disk_writable_bytes / firn_disk_capacity_bytes < 0.4 and predict_linear(firn_disk_writable_bytes[1h], 14400) < 0)
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The disk of {{ or $labels.pod $labels.instance }} is filling up: {{ $value | humanizePercentage }} can still be written"
          description: "Add disk space or delete data before writes are rejected."

      - alert: FirnDiskFull
        expr: firn_disk_full == 1
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} rejects writes: its disk is full"
          description: "Add disk space or delete data. Deletes still work and free space after compaction."

      - alert: FirnDiskSlow
        expr: firn_disk_slow == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ or $labels.pod $labels.instance }} has stalled or is far too slow"
          description: "The server is not ready. A cluster takes writes only if a quorum has working disks. Check the volume and its limits. It recovers by itself."

      - alert: FirnReplicasDiffer
        expr: max by (namespace, job, shard) (firn_replicas_differing) > 0
        labels: {severity: page}
        annotations:
          summary: "The nodes of a cluster have different contents"
          description: "`firn cluster status` names them. A node that differs from the majority has stopped: check its memory and its disk, and run `firn cluster rejoin` for it."

      - alert: FirnReplicasUnchecked
        expr: min by (namespace, job, shard) (firn_replica_check_age_seconds) > 7 * 86400
        labels: {severity: ticket}
        annotations:
          summary: "The nodes of a cluster have not been compared for a week"
          description: "`firn cluster status` tells which nodes were left out. For a large store, raise cluster.check_rate."

      - alert: FirnLogFailed
        expr: firn_log_poisoned == 1
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} failed to write its log and rejects all writes"
          description: "No acknowledged write is lost. Check the disk, then restart the server. A cluster node exits instead, which fires FirnNodeDown."

      # The gauge can drop to 0 while a job is retried.
      - alert: FirnBackgroundFailed
        expr: max_over_time(firn_background_error[30s]) == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} cannot flush or compact"
          description: "`/readyz?verbose` on the node shows the error, and writes will stall unless it is fixed. If the node is ready, one file is unreadable: run `firn verify`."

      - alert: FirnTaskFailing
        expr: firn_task_failing_seconds > 300 unless firn_task_stuck == 1
        labels: {severity: ticket}
        annotations:
          summary: "The background task {{ $labels.task }} on {{ or $labels.pod $labels.instance }} keeps failing"
          description: "The log and the console's Health page show the error. The task retries by itself."

      - alert: FirnTaskStuck
        expr: firn_task_stuck == 1
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "The background task {{ $labels.task }} on {{ or $labels.pod $labels.instance }} is stuck"
          description: "The task hangs or has panicked. Check the log and the disk, then restart the server."

      - alert: FirnReclaimBehind
        expr: firn_reclaim_backlog_seconds > 300
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} is behind with freeing the space of expired data"
          description: "If firn_reclaimed_total grows, it is catching up and slows writers as needed. If not, the Health page shows why its task fails."

      - alert: FirnDamage
        expr: increase(firn_corruptions_total[1h]) > 0
        labels: {severity: page}
        annotations:
          summary: "{{ or $labels.pod $labels.instance }} found corrupt or unreadable data on its disk"
          description: "Reads of the affected keys fail on this server; other keys are readable. A cluster node repairs corrupt SSTables from its peers. Run `firn verify --server ADDR` to see what is still corrupt. Only if corruption remains, remove the node and rejoin it with an empty disk. For a single server, see docs/guides/troubleshoot.md."

      - alert: FirnBackupLate
        expr: max by (namespace, job, shard) (firn_backup_late) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Backups are overdue: recent writes are not backed up"
          description: "The log of the leader, or of the single server, shows the cause. Backups resume automatically once the backup storage is reachable."

      - alert: FirnRestorePointOld
        expr: max by (namespace, job) (firn_backup_restore_point_late) == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "A restore of the whole store would lack its recent writes"
          description: "`firn backup verify` shows until when the store is restorable, and which shard's backups end there. That shard must be running with the same backup settings as the others."

      - alert: FirnBackupUnusable
        expr: firn_backup_rehearsal_failed == 1
        labels: {severity: page}
        annotations:
          summary: "The test restore of the latest backup failed"
          description: "The log of {{ or $labels.pod $labels.instance }} shows the cause. Run `firn backup verify` to find corrupt files. Setting backup.to to a new location starts a full backup."

      - alert: FirnCertificateExpiring
        expr: min by (namespace, job, certificate) (firn_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "The {{ $labels.certificate }} certificate expires within 14 days"
          description: "Replace the file. The metric firn_certificate_expiry_timestamp_seconds shows which servers still use the old one."

      - alert: FirnCertificateNearlyExpired
        expr: min by (namespace, job, certificate) (firn_certificate_expiry_timestamp_seconds) - time() < 86400
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "The {{ $labels.certificate }} certificate expires within a day, or has expired"
          description: "New connections fail once it has expired. Replace the file. If you have, the server's log says why it was not loaded."

      # No other shard reaches it, and Prometheus sees no leader in it. FirnShardUnreachable alone means a partition.
      - alert: FirnShardDown
        expr: >-
          max by (namespace, job, shard) (
            label_replace(max by (namespace, job, peer) (firn_shard_reachable), "shard", "$1", "peer", "(.+)")
          ) == 0
          unless on (namespace, job, shard) firn_raft_is_leader == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Shard {{ $labels.shard }} is down: requests for its keys fail"
          description: "Start a majority of its nodes. If their data is lost, see docs/guides/recover.md."

      - alert: FirnShardUnreachable
        expr: max by (namespace, job, shard, peer) (firn_shard_reachable) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "Shard {{ $labels.shard }} cannot reach shard {{ $labels.peer }}: requests for its keys fail"
          description: "`firn shards status` shows the reason. A majority of that shard's nodes must be running, and the nodes of all shards must reach their peer addresses."

      - alert: FirnIntentStuck
        expr: max by (namespace, job, shard) (firn_intent_oldest_seconds) > 60
        labels: {severity: page}
        annotations:
          summary: "A write over several shards has locked keys of shard {{ $labels.shard }} for more than a minute"
          description: "The shard that decides the write is down or unreachable. `firn shards status` shows which. The keys are released when it is back."

      - alert: FirnMoveStalled
        expr: |
          max by (namespace, job) (firn_move_jobs_unfinished) > 0
          and sum by (namespace, job) (increase(firn_move_frozen_seconds_count[5m])) == 0
          unless sum by (namespace, job) (increase(firn_move_bytes_total[5m])) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "A move between shards makes no progress"
          description: "`firn shards status` shows why the job is paused. It continues by itself once the cause is gone. `firn shards cancel` stops it."

      - alert: FirnBalancerBlocked
        expr: max by (namespace, job) (firn_balancer_blocked) == 1
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: "The balancer has been unable to spread the keys for an hour"
          description: "`firn shards status` shows what it waits for. It continues by itself once the cause is gone."

      - alert: FirnCatalogBehind
        expr: min by (namespace, job, shard) (firn_catalog_lag_versions) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "Shard {{ $labels.shard }} lacks recent changes of users, namespaces or functions"
          description: "The shard cannot copy the catalog from shard 0. Check the log of its leader, and that it can reach shard 0 and has free disk space."
