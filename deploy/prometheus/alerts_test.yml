# Unit tests for alerts.yml. Run: promtool test rules alerts_test.yml
rule_files:
  - alerts.yml

evaluation_interval: 5s

tests:
  # Five nodes: one fails after 1 minute, a second after 3 minutes.
  - interval: 5s
    input_series:
      - {series: 'up{job="firn", instance="a"}', values: '1x12 0x100'}
      - {series: 'up{job="firn", instance="b"}', values: '1x36 0x100'}
      - {series: 'up{job="firn", instance="c"}', values: '1x136'}
      - {series: 'up{job="firn", instance="d"}', values: '1x136'}
      - {series: 'up{job="firn", instance="e"}', values: '1x136'}
      - {series: 'firn_raft_failures_tolerated{job="firn", instance="c"}', values: '2x12 1x23 0x100'}
      - {series: 'firn_raft_voters_down{job="firn", instance="c"}', values: '0x12 1x23 2x100'}
      # A node that is cut off from the others must not fire the alert.
      - {series: 'firn_raft_failures_tolerated{job="firn", instance="b"}', values: '0x36 stale'}
      - {series: 'firn_raft_voters_down{job="firn", instance="b"}', values: '4x36 stale'}
    alert_rule_test:
      - {eval_time: 1m, alertname: FirnNodeDown}
      - eval_time: 2m30s
        alertname: FirnNodeDown
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, instance: a}
            exp_annotations:
              summary: "a is down"
              description: "Prometheus cannot scrape this node. A cluster stays available while it has a quorum. Check the node's log. If its disk is lost, remove the node and join an empty one."
      - {eval_time: 2m30s, alertname: FirnOneMoreFailureStops}
      - eval_time: 5m
        alertname: FirnOneMoreFailureStops
        exp_alerts:
          - exp_labels: {severity: page, job: firn}
            exp_annotations:
              summary: "The cluster loses quorum if one more node fails"
              description: "Restore a failed node, or remove it and join a new one, before any other maintenance."

  # Node 3 becomes suspect and then dead, and reports the same of the leader.
  - interval: 5s
    input_series:
      - {series: 'firn_raft_is_leader{job="firn", instance="a"}', values: '1x60'}
      - {series: 'firn_raft_is_leader{job="firn", instance="c"}', values: '0x60'}
      - {series: 'firn_raft_member_state{job="firn", instance="a", node="3", peer="c:7000", state="suspect"}', values: '0x10 1x1 0x48'}
      - {series: 'firn_raft_member_state{job="firn", instance="a", node="3", peer="c:7000", state="dead"}', values: '0x12 1x48'}
      - {series: 'firn_raft_member_state{job="firn", instance="c", node="1", peer="a:7000", state="dead"}', values: '0x12 1x48'}
    alert_rule_test:
      - {eval_time: 1m30s, alertname: FirnMemberDown}
      - eval_time: 2m
        alertname: FirnMemberDown
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, node: "3", peer: "c:7000"}
            exp_annotations:
              summary: "Node 3 (c:7000) is suspect or dead"
              description: "`firn cluster status` shows the reason. If the node is running, check that the leader can reach its peer address."

  # The reclaimer makes no progress.
  - interval: 1m
    input_series:
      - {series: 'firn_reclaim_backlog_seconds{job="firn", instance="a"}', values: '0+60x30'}
    alert_rule_test:
      - {eval_time: 15m, alertname: FirnReclaimBehind}
      - eval_time: 25m
        alertname: FirnReclaimBehind
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, instance: a}
            exp_annotations:
              summary: "a is behind with freeing the space of expired data"
              description: "If firn_reclaimed_total grows, it is catching up and slows writers as needed. If not, the Health page shows why its task fails."

  # One task keeps failing and another hangs. A flush fails and is retried.
  - interval: 10s
    input_series:
      - {series: 'firn_task_failing_seconds{job="firn", instance="a", task="field_expiry"}', values: '0+10x60'}
      - {series: 'firn_task_stuck{job="firn", instance="a", task="field_expiry"}', values: '0x60'}
      - {series: 'firn_task_failing_seconds{job="firn", instance="a", task="peer_repair"}', values: '0+10x60'}
      - {series: 'firn_task_stuck{job="firn", instance="a", task="peer_repair"}', values: '1x60'}
      - {series: 'firn_background_error{job="firn", instance="a"}', values: '1 1 0 1 1 0 1 1 0 1'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FirnTaskFailing}
      - eval_time: 6m
        alertname: FirnTaskFailing
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, instance: a, task: field_expiry}
            exp_annotations:
              summary: "The background task field_expiry on a keeps failing"
              description: "The log and the console's Health page show the error. The task retries by itself."
      - eval_time: 2m
        alertname: FirnTaskStuck
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, instance: a, task: peer_repair}
            exp_annotations:
              summary: "The background task peer_repair on a is stuck"
              description: "The task hangs or has panicked. Check the log and the disk, then restart the server."
      - eval_time: 80s
        alertname: FirnBackgroundFailed
        exp_alerts:
          - exp_labels: {severity: page, job: firn, instance: a}
            exp_annotations:
              summary: "a cannot flush or compact"
              description: "`/readyz?verbose` on the node shows the error, and writes will stall unless it is fixed. If the node is ready, one file is unreadable: run `firn verify`."

  # All nodes fail after 1 minute. After 6 minutes the job has no targets.
  - interval: 5s
    input_series:
      - {series: 'up{job="firn", instance="a"}', values: '1x12 0x60 stale'}
      - {series: 'up{job="firn", instance="b"}', values: '1x12 0x60 stale'}
      - {series: 'firn_last_version{job="firn", instance="a"}', values: '1x12 stale'}
    alert_rule_test:
      - {eval_time: 1m, alertname: FirnNobodyAnswers}
      - eval_time: 3m
        alertname: FirnNobodyAnswers
        exp_alerts: &all_down
          - exp_labels: {severity: page, job: firn}
            exp_annotations:
              summary: "All FirnDB servers are unreachable"
              description: "Check the hosts and the network first, then the server logs. If the job has no targets, check the scrape configuration of Prometheus."
      - {eval_time: 12m, alertname: FirnNobodyAnswers, exp_alerts: *all_down}

  # Two leaders. A brief overlap is normal after an election and must not fire the alert.
  - interval: 5s
    input_series:
      - {series: 'firn_raft_is_leader{job="firn", instance="a"}', values: '1x100'}
      - {series: 'firn_raft_is_leader{job="firn", instance="b"}', values: '0x10 1x3 0x10 1x80'}
    alert_rule_test:
      - {eval_time: 1m5s, alertname: FirnTwoClusters}
      - eval_time: 5m
        alertname: FirnTwoClusters
        exp_alerts:
          - exp_labels: {severity: page, job: firn}
            exp_annotations:
              summary: "More than one leader: this job contains separate clusters"
              description: "Unless the job scrapes several clusters on purpose, their data is diverging. Run `firn cluster status` on every node to see which cluster it belongs to. Send all clients to one cluster and export the missing data from the other. Only then run `firn cluster rejoin` for the other cluster's nodes."

  # The leader fails, and another node is elected 45 seconds later.
  - interval: 5s
    input_series:
      - {series: 'firn_raft_is_leader{job="firn", instance="a"}', values: '1x5 0x20'}
      - {series: 'firn_raft_is_leader{job="firn", instance="b"}', values: '0x14 1x10'}
    alert_rule_test:
      - {eval_time: 25s, alertname: FirnNoLeader}
      - eval_time: 50s
        alertname: FirnNoLeader
        exp_alerts:
          - exp_labels: {severity: page, job: firn}
            exp_annotations:
              summary: "The cluster has no leader: writes and linearizable reads fail"
              description: "A majority of the voters must be running and able to reach each other's peer addresses. Run `firn cluster status` on any node to see its view of the cluster."
      - {eval_time: 80s, alertname: FirnNoLeader}

  # 2% of requests are rejected, and later the disk fills up.
  - interval: 5s
    input_series:
      - {series: 'firn_requests_total{job="firn", instance="a", proto="http", op="put", code="ok"}', values: '0+98x200'}
      - {series: 'firn_requests_total{job="firn", instance="a", proto="http", op="put", code="overloaded"}', values: '0+2x200'}
      - {series: 'firn_disk_full{job="firn", instance="a"}', values: '0x100 1x100'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FirnErrors}
      - eval_time: 12m
        alertname: FirnErrors
        exp_alerts:
          - exp_labels: {severity: page, job: firn, code: overloaded}
            exp_annotations:
              summary: "2% of requests fail with overloaded"
              description: "See docs/reference/errors.md for the cause of this error code and what to do."
      - {eval_time: 4m, alertname: FirnDiskFull}
      - eval_time: 10m
        alertname: FirnDiskFull
        exp_alerts:
          - exp_labels: {severity: page, job: firn, instance: a}
            exp_annotations:
              summary: "a rejects writes: its disk is full"
              description: "Add disk space or delete data. Deletes still work and free space after compaction."

  # One disk is slow for half a minute, and later for five.
  - interval: 15s
    input_series:
      - {series: 'firn_disk_slow{job="firn", instance="a"}', values: '0x4 1x1 0x9 1x20 0x4'}
    alert_rule_test:
      - {eval_time: 90s, alertname: FirnDiskSlow}
      - eval_time: 7m
        alertname: FirnDiskSlow
        exp_alerts:
          - exp_labels: {severity: page, job: firn, instance: a}
            exp_annotations:
              summary: "The disk of a has stalled or is far too slow"
              description: "The server is not ready. A cluster takes writes only if a quorum has working disks. Check the volume and its limits. It recovers by itself."

  # One replica differs, and the next comparison does not end for eight days.
  - interval: 1m
    input_series:
      - {series: 'firn_replicas_differing{job="firn", instance="a"}', values: '0x4 1x4'}
      - {series: 'firn_replica_check_age_seconds{job="firn", instance="a"}', values: '600000x4 700000x4'}
    alert_rule_test:
      - {eval_time: 3m, alertname: FirnReplicasDiffer}
      - {eval_time: 3m, alertname: FirnReplicasUnchecked}
      - eval_time: 7m
        alertname: FirnReplicasDiffer
        exp_alerts:
          - exp_labels: {severity: page, job: firn}
            exp_annotations:
              summary: "The nodes of a cluster have different contents"
              description: "`firn cluster status` names them. A node that differs from the majority has stopped: check its memory and its disk, and run `firn cluster rejoin` for it."
      - eval_time: 7m
        alertname: FirnReplicasUnchecked
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn}
            exp_annotations:
              summary: "The nodes of a cluster have not been compared for a week"
              description: "`firn cluster status` tells which nodes were left out. For a large store, raise cluster.check_rate."

  # The backup storage is unreachable for 10 minutes.
  - interval: 30s
    input_series:
      - {series: 'firn_backup_late{job="firn", instance="a"}', values: '0x10 1x20 0x10'}
      - {series: 'firn_backup_late{job="firn", instance="b"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 8m, alertname: FirnBackupLate}
      - eval_time: 12m
        alertname: FirnBackupLate
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn}
            exp_annotations:
              summary: "Backups are overdue: recent writes are not backed up"
              description: "The log of the leader, or of the single server, shows the cause. Backups resume automatically once the backup storage is reachable."
      - {eval_time: 18m, alertname: FirnBackupLate}

  # For 10 minutes, a shard uploads nothing and a standby is cut off. Only the leader still reports the standby.
  - interval: 30s
    input_series:
      - {series: 'firn_backup_restore_point_late{job="firn", instance="a", shard="0"}', values: '0x10 1x20 0x10'}
      - {series: 'firn_standby_lag_seconds{job="firn", instance="a", shard="0", node="4"}', values: '0x10 120x20 0x10'}
    alert_rule_test:
      - {eval_time: 8m, alertname: FirnRestorePointOld}
      - {eval_time: 8m, alertname: FirnStandbyBehind}
      - eval_time: 12m
        alertname: FirnRestorePointOld
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn}
            exp_annotations:
              summary: "A restore of the whole store would lack its recent writes"
              description: "`firn backup verify` shows until when the store is restorable, and which shard's backups end there. That shard must be running with the same backup settings as the others."
      - eval_time: 12m
        alertname: FirnStandbyBehind
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, shard: "0", node: "4"}
            exp_annotations:
              summary: "The standby 4 lacks the writes of the last 2m 0s"
              description: "A recovery from it would lose them. Check that it is running, and that its link to the voters can carry their write rate. It catches up by itself."
      - {eval_time: 18m, alertname: FirnRestorePointOld}
      - {eval_time: 18m, alertname: FirnStandbyBehind}

  # Two shards have a leader each. After 2 minutes shard 1 loses its leader, and a write stays prepared in shard 0.
  - interval: 10s
    input_series:
      - {series: 'firn_raft_is_leader{job="firn", instance="a", shard="0"}', values: '1x40'}
      - {series: 'firn_raft_is_leader{job="firn", instance="c", shard="1"}', values: '1x12 0x28'}
      - {series: 'firn_shard_reachable{job="firn", instance="a", shard="0", peer="1"}', values: '1x12 0x28'}
      # A single node that is cut off must not fire the alert.
      - {series: 'firn_shard_reachable{job="firn", instance="b", shard="0", peer="1"}', values: '0x40'}
      - {series: 'firn_intent_oldest_seconds{job="firn", instance="a", shard="0"}', values: '0x12 0+10x28'}
    alert_rule_test:
      - {eval_time: 110s, alertname: FirnTwoClusters}
      - {eval_time: 110s, alertname: FirnShardUnreachable}
      - {eval_time: 3m, alertname: FirnIntentStuck}
      - eval_time: 4m
        alertname: FirnNoLeader
        exp_alerts:
          - exp_labels: {severity: page, job: firn, shard: "1"}
            exp_annotations:
              summary: "The cluster has no leader: writes and linearizable reads fail"
              description: "A majority of the voters must be running and able to reach each other's peer addresses. Run `firn cluster status` on any node to see its view of the cluster."
      - eval_time: 4m
        alertname: FirnShardUnreachable
        exp_alerts:
          - exp_labels: {severity: page, job: firn, shard: "0", peer: "1"}
            exp_annotations:
              summary: "Shard 0 cannot reach shard 1: requests for its keys fail"
              description: "`firn shards status` shows the reason. A majority of that shard's nodes must be running, and the nodes of all shards must reach their peer addresses."
      - eval_time: 4m
        alertname: FirnIntentStuck
        exp_alerts:
          - exp_labels: {severity: page, job: firn, shard: "0"}
            exp_annotations:
              summary: "A write over several shards has locked keys of shard 0 for more than a minute"
              description: "The shard that decides the write is down or unreachable. `firn shards status` shows which. The keys are released when it is back."

  # The balancer is blocked for 70 minutes.
  - interval: 1m
    input_series:
      - {series: 'firn_balancer_blocked{job="firn", instance="a", shard="0"}', values: '1x75 0x20'}
      - {series: 'firn_balancer_blocked{job="firn", instance="c", shard="1"}', values: '0x95'}
    alert_rule_test:
      - {eval_time: 50m, alertname: FirnBalancerBlocked}
      - eval_time: 70m
        alertname: FirnBalancerBlocked
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn}
            exp_annotations:
              summary: "The balancer has been unable to spread the keys for an hour"
              description: "`firn shards status` shows what it waits for. It continues by itself once the cause is gone."
      - {eval_time: 90m, alertname: FirnBalancerBlocked}

  # A move runs for 20 minutes, pauses for 20, and is cancelled. Shard 1 copies the catalog once, and later fails to.
  - interval: 1m
    input_series:
      - {series: 'firn_move_jobs_unfinished{job="firn", instance="a", shard="0"}', values: '1x40 0x10'}
      - {series: 'firn_move_frozen_seconds_count{job="firn", instance="a", shard="0"}', values: '0x50'}
      - {series: 'firn_move_frozen_seconds_count{job="firn", instance="c", shard="1"}', values: '0+100x20 2000x30'}
      - {series: 'firn_catalog_lag_versions{job="firn", instance="c", shard="1"}', values: '0 1 0x18 1x30'}
    alert_rule_test:
      - {eval_time: 19m, alertname: FirnMoveStalled}
      - {eval_time: 19m, alertname: FirnCatalogBehind}
      - eval_time: 38m
        alertname: FirnMoveStalled
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn}
            exp_annotations:
              summary: "A move between shards makes no progress"
              description: "`firn shards status` shows why the job is paused. It continues by itself once the cause is gone. `firn shards cancel` stops it."
      - eval_time: 38m
        alertname: FirnCatalogBehind
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, shard: "1"}
            exp_annotations:
              summary: "Shard 1 lacks recent changes of users, namespaces or functions"
              description: "The shard cannot copy the catalog from shard 0. Check the log of its leader, and that it can reach shard 0 and has free disk space."
      - {eval_time: 45m, alertname: FirnMoveStalled}

  # The copy of a large collection freezes nothing, and is no stalled move.
  - interval: 1m
    input_series:
      - {series: 'firn_move_jobs_unfinished{job="firn", instance="c", shard="1"}', values: '1x30'}
      - {series: 'firn_move_frozen_seconds_count{job="firn", instance="c", shard="1"}', values: '7x30'}
      - {series: 'firn_move_bytes_total{job="firn", instance="c", shard="1"}', values: '0+1000x30'}
    alert_rule_test:
      - {eval_time: 25m, alertname: FirnMoveStalled}

  # Kubernetes: two stores have the same job name. The pod of one gets a new IP, and the other fails after 10 minutes.
  # A target that is not FirnDB is down throughout.
  - interval: 30s
    input_series:
      - {series: 'up{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '1x5 stale'}
      - {series: 'firn_build_info{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '1x5 stale'}
      - {series: 'firn_last_version{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '1x5 stale'}
      - {series: 'firn_raft_is_leader{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '1x5 stale'}
      - {series: 'up{namespace="shop", job="db", pod="db-0", instance="10.0.0.2"}', values: '_x7 1x200'}
      - {series: 'firn_build_info{namespace="shop", job="db", pod="db-0", instance="10.0.0.2"}', values: '_x7 1x200'}
      - {series: 'firn_last_version{namespace="shop", job="db", pod="db-0", instance="10.0.0.2"}', values: '_x7 1x200'}
      - {series: 'firn_raft_is_leader{namespace="shop", job="db", pod="db-0", instance="10.0.0.2"}', values: '_x7 1x200'}
      - {series: 'up{namespace="blog", job="db", pod="db-0", instance="10.0.1.1"}', values: '1x20 0x20 stale'}
      - {series: 'firn_build_info{namespace="blog", job="db", pod="db-0", instance="10.0.1.1"}', values: '1x20 stale'}
      - {series: 'firn_last_version{namespace="blog", job="db", pod="db-0", instance="10.0.1.1"}', values: '1x20 stale'}
      - {series: 'firn_raft_is_leader{namespace="blog", job="db", pod="db-0", instance="10.0.1.1"}', values: '1x20 stale'}
      - {series: 'up{namespace="shop", job="web", instance="10.0.0.9"}', values: '0x200'}
    alert_rule_test:
      - {eval_time: 9m, alertname: FirnNodeDown}
      - {eval_time: 9m, alertname: FirnNobodyAnswers}
      - {eval_time: 9m, alertname: FirnTwoClusters}
      - {eval_time: 9m, alertname: FirnNoLeader}
      - eval_time: 15m
        alertname: FirnNodeDown
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: blog, job: db, pod: db-0, instance: 10.0.1.1}
            exp_annotations:
              summary: "db-0 is down"
              description: "Prometheus cannot scrape this node. A cluster stays available while it has a quorum. Check the node's log. If its disk is lost, remove the node and join an empty one."
      - eval_time: 15m
        alertname: FirnNobodyAnswers
        exp_alerts:
          - exp_labels: {severity: page, namespace: blog, job: db}
            exp_annotations:
              summary: "All FirnDB servers are unreachable"
              description: "Check the hosts and the network first, then the server logs. If the job has no targets, check the scrape configuration of Prometheus."
      # Its pod is deleted after 20 minutes, and the store is forgotten later.
      - eval_time: 30m
        alertname: FirnNobodyAnswers
        exp_alerts:
          - exp_labels: {severity: page, namespace: blog, job: db}
            exp_annotations:
              summary: "All FirnDB servers are unreachable"
              description: "Check the hosts and the network first, then the server logs. If the job has no targets, check the scrape configuration of Prometheus."
      - {eval_time: 90m, alertname: FirnNobodyAnswers}

  # One store has no leader and fails requests. The traffic and the leader of another must not hide that.
  - interval: 30s
    input_series:
      - {series: 'firn_raft_is_leader{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '1x30'}
      - {series: 'firn_raft_is_leader{namespace="blog", job="db", pod="db-0", instance="10.0.1.1"}', values: '0x30'}
      - {series: 'firn_requests_total{namespace="shop", job="db", pod="db-0", instance="10.0.0.1", code="ok"}', values: '0+100000x30'}
      - {series: 'firn_requests_total{namespace="shop", job="db", pod="db-0", instance="10.0.0.1", code="not_found"}', values: '0+100000x30'}
      - {series: 'firn_requests_total{namespace="shop", job="db", pod="db-0", instance="10.0.0.1", code="error"}', values: '0+100000x30'}
      - {series: 'firn_requests_total{namespace="blog", job="db", pod="db-0", instance="10.0.1.1", code="no_leader"}', values: '0+10x30'}
    alert_rule_test:
      - eval_time: 10m
        alertname: FirnNoLeader
        exp_alerts:
          - exp_labels: {severity: page, namespace: blog, job: db}
            exp_annotations:
              summary: "The cluster has no leader: writes and linearizable reads fail"
              description: "A majority of the voters must be running and able to reach each other's peer addresses. Run `firn cluster status` on any node to see its view of the cluster."
      - eval_time: 10m
        alertname: FirnErrors
        exp_alerts:
          - exp_labels: {severity: page, namespace: blog, job: db, code: no_leader}
            exp_annotations:
              summary: "100% of requests fail with no_leader"
              description: "See docs/reference/errors.md for the cause of this error code and what to do."

  # The only node of a store recovers for 20 minutes.
  - interval: 1m
    input_series:
      - {series: 'up{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '1x30'}
      - {series: 'firn_build_info{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '_x21 1x10'}
      - {series: 'firn_starting{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '1x20 0x10'}
      - {series: 'firn_last_version{namespace="shop", job="db", pod="db-0", instance="10.0.0.1"}', values: '_x21 1x10'}
    alert_rule_test:
      - {eval_time: 10m, alertname: FirnNodeStarting}
      - eval_time: 10m
        alertname: FirnNobodyAnswers
        exp_alerts:
          - exp_labels: {severity: page, namespace: shop, job: db}
            exp_annotations:
              summary: "All FirnDB servers are unreachable"
              description: "Check the hosts and the network first, then the server logs. If the job has no targets, check the scrape configuration of Prometheus."
      - eval_time: 18m
        alertname: FirnNodeStarting
        exp_alerts:
          - exp_labels: {severity: ticket, namespace: shop, job: db, pod: db-0, instance: 10.0.0.1}
            exp_annotations:
              summary: "db-0 is still recovering or waiting to join"
              description: "The node's log shows what it does or waits for. A node that joins needs a leader at one of the addresses in `join`."
      - {eval_time: 25m, alertname: FirnNodeStarting}
      - {eval_time: 25m, alertname: FirnNobodyAnswers}

  # One disk fills within two hours, one stays at 30% free, and one loses space quickly but has plenty.
  - interval: 1m
    input_series:
      - {series: 'firn_disk_writable_bytes{job="firn", instance="a"}', values: '600-5x120'}
      - {series: 'firn_disk_capacity_bytes{job="firn", instance="a"}', values: '1000x120'}
      - {series: 'firn_disk_writable_bytes{job="firn", instance="b"}', values: '300x120'}
      - {series: 'firn_disk_capacity_bytes{job="firn", instance="b"}', values: '1000x120'}
      - {series: 'firn_disk_writable_bytes{job="firn", instance="c"}', values: '1000-5x120'}
      - {series: 'firn_disk_capacity_bytes{job="firn", instance="c"}', values: '1000x120'}
    alert_rule_test:
      - {eval_time: 45m, alertname: FirnDiskFilling}
      - eval_time: 60m
        alertname: FirnDiskFilling
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, instance: a}
            exp_annotations:
              summary: "The disk of a is filling up: 30% can still be written"
              description: "Add disk space or delete data before writes are rejected."

  # A disk stays nearly full.
  - interval: 1m
    input_series:
      - {series: 'firn_disk_writable_bytes{job="firn", instance="a"}', values: '50x120'}
      - {series: 'firn_disk_capacity_bytes{job="firn", instance="a"}', values: '1000x120'}
    alert_rule_test:
      - {eval_time: 5m, alertname: FirnDiskFilling}
      - eval_time: 15m
        alertname: FirnDiskFilling
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, instance: a}
            exp_annotations:
              summary: "The disk of a is filling up: 5% can still be written"
              description: "Add disk space or delete data before writes are rejected."

  # The peer certificates expire after 25 hours. One node loads the new one at once, and the other fails to until the
  # third hour. The CA lasts a year.
  - interval: 1m
    input_series:
      - {series: 'firn_certificate_expiry_timestamp_seconds{job="firn", instance="a", certificate="peer"}', values: '31536000x240'}
      - {series: 'firn_certificate_expiry_timestamp_seconds{job="firn", instance="b", certificate="peer"}', values: '90000x180 31536000x60'}
      - {series: 'firn_certificate_expiry_timestamp_seconds{job="firn", instance="b", certificate="peer_ca"}', values: '31536000x240'}
    alert_rule_test:
      - eval_time: 30m
        alertname: FirnCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: ticket, job: firn, certificate: peer}
            exp_annotations:
              summary: "The peer certificate expires within 14 days"
              description: "Replace the file. The metric firn_certificate_expiry_timestamp_seconds shows which servers still use the old one."
      - {eval_time: 30m, alertname: FirnCertificateNearlyExpired}
      - eval_time: 2h
        alertname: FirnCertificateNearlyExpired
        exp_alerts:
          - exp_labels: {severity: page, job: firn, certificate: peer}
            exp_annotations:
              summary: "The peer certificate expires within a day, or has expired"
              description: "New connections fail once it has expired. Replace the file. If you have, the server's log says why it was not loaded."
      - {eval_time: 190m, alertname: FirnCertificateExpiring}
      - {eval_time: 190m, alertname: FirnCertificateNearlyExpired}

  # Shard 2 is cut off from the others after 2 minutes, and its nodes stop after 5.
  - interval: 10s
    input_series:
      - {series: 'firn_shard_reachable{job="firn", instance="a", shard="0", peer="2"}', values: '1x12 0x48'}
      - {series: 'firn_shard_reachable{job="firn", instance="b", shard="1", peer="2"}', values: '1x12 0x48'}
      - {series: 'firn_shard_reachable{job="firn", instance="a", shard="0", peer="1"}', values: '1x60'}
      - {series: 'firn_raft_is_leader{job="firn", instance="c", shard="2"}', values: '1x30 stale'}
    alert_rule_test:
      - {eval_time: 290s, alertname: FirnShardDown}
      - eval_time: 7m
        alertname: FirnShardDown
        exp_alerts:
          - exp_labels: {severity: page, job: firn, shard: "2"}
            exp_annotations:
              summary: "Shard 2 is down: requests for its keys fail"
              description: "Start a majority of its nodes. If their data is lost, see docs/guides/recover.md."
