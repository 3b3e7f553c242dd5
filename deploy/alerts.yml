# Alerting rules for Prometheus. The annotation `do` says what to do, and docs/operations/failures.md has the details.
#
# The labels job, namespace and cluster of a target together identify its cluster, and any of them may be absent.
# They come from Prometheus and not from the servers, so that a target has them even while it is down.
groups:
  - name: shardkv
    rules:
      # A job may have any name, and targets of other programs. So a target counts as a replica if its labels say
      # so, or if it has ever delivered a replica's metrics. For that, the rule reads its own earlier results.
      - record: shardkv:replica_up
        expr: >-
          up{job="shardkv"} or up{app=~"shardkv|shardkv-controller|shardkv-group-.+"}
          or up{host=~".+:[0-9]+", group=~"[0-9]+"}
          or up and (shardkv_raft_up or last_over_time(shardkv:replica_up[1d]))
      - record: shardkv:proxy_up
        expr: >-
          up{job="shardkv-proxy"} or up{app=~"shardkv-(proxy|http|redis)"}
          or up and (shardkv_proxy_ready or last_over_time(shardkv:proxy_up[1d]))
      # Prometheus keeps the last list of a dead discovery source for ever. So a discovered target, which has the
      # label `host`, counts only while the controllers assign its replica. If they report nothing, all targets count.
      - record: shardkv:assigned_replica
        expr: >-
          max by (job, namespace, cluster, instance)
          (label_replace(shardkv_replica_assigned, "instance", "$1", "address", "(.*)"))
      - record: shardkv:former_replica
        expr: >-
          up{host!=""} and on (job, namespace, cluster) shardkv:assigned_replica
          unless on (job, namespace, cluster, instance) shardkv:assigned_replica
      - alert: ShardkvNoMetrics
        # The history finds a cluster whose targets have vanished, unless they have only got other labels.
        expr: >-
          (group by (job, namespace, cluster) (shardkv:replica_up)
          or group by (job, namespace, cluster) (last_over_time(shardkv:replica_up[1d]))
          unless group by (job, namespace, cluster)
          (last_over_time(shardkv:replica_up[1d]) and on (namespace, instance) shardkv_raft_up))
          unless on (job, namespace, cluster) shardkv_raft_up
          or on () absent(shardkv_raft_up)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "no replica delivers metrics, so the cluster is down or unobserved"
          do: "Run `shardkv status`. If the cluster is healthy, check the targets and discovery sources of Prometheus."
      - alert: ShardkvNoControllerLeader
        # Only controllers have shardkv_groups.
        expr: >-
          group by (job, namespace, cluster) (shardkv_raft_up)
          unless on (job, namespace, cluster) (shardkv_raft_is_leader == 1 and shardkv_groups)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "no leader of the controllers delivers metrics, so nothing is repaired, and other alerts may be missing"
          do: "Run `shardkv status`. If the cluster is healthy, check the targets and discovery sources of Prometheus."
      - alert: ShardkvReplicaNotScraped
        expr: >-
          shardkv:assigned_replica and on (job, namespace, cluster) up{host!=""}
          unless on (job, namespace, cluster, instance) up
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "no discovery source lists the replica {{ $labels.instance }}"
          do: "Put nodes from `shardkv admin node list` into the http_sd_configs of Prometheus."
      - alert: ShardkvUnavailable
        expr: max by (job, namespace, cluster) (shardkv_unavailable) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "some keys cannot be read or written"
          do: "`shardkv status` says why, and what to do."
      - alert: ShardkvTwoOwners
        # The controllers have confirmed this before they report it, and each further write may be lost.
        expr: max by (job, namespace, cluster) (shardkv_problems{kind="two_owners"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "two groups serve the same keys, so each lacks the other's writes"
          do: "`shardkv status` names the keys. `shardkv admin rebuild-map --data-is-lost` previews the repair."
      - alert: ShardkvProblem
        # An operator may have chosen to run without TLS or access control. The other kinds have their own alerts.
        expr: >-
          max by (job, namespace, cluster, kind)
          (shardkv_problems{kind!~"no_tls|no_access_control|slow_disk|slow_link|two_owners"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "the cluster has a problem of the kind {{ $labels.kind }}"
          do: "`shardkv status` describes it, and says what to do."
      - alert: ShardkvSlowReplica
        # A leader that gave way because of its link is reported for only two minutes, so `for` must be shorter.
        expr: max by (job, namespace, cluster, kind) (shardkv_problems{kind=~"slow_disk|slow_link"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "a disk or a link of a replica is slow ({{ $labels.kind }})"
          do: "`shardkv status` names the replica, and compares its figures with those of the others."
      - alert: ShardkvReplicaDown
        # An outdated list may name a replica with the metrics port that its machine had before a reinstallation.
        expr: >-
          (shardkv:replica_up == 0 unless on (job, namespace, cluster, instance) shardkv_raft_up
          or shardkv_raft_up == 0) unless on (job, namespace, cluster, instance) shardkv:former_replica
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is unreachable, or has stopped because of a fault"
          do: "Read its log, and start it if it has stopped. `shardkv status` says whether its group still has a majority."
      - alert: ShardkvNoQuorum
        expr: shardkv_raft_has_leader == 0 unless on (job, namespace, cluster, instance) shardkv:former_replica
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader, so its group may be unable to serve writes"
          do: "Start the replicas that have stopped. `shardkv status` names other causes, and says how to recover."
      - alert: ShardkvFollowerLags
        expr: shardkv_raft_follower_lag_entries > 100000 or shardkv_raft_follower_silent == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "replica {{ $labels.replica }} is far behind its leader {{ $labels.instance }}, or is unreachable"
          do: "Check the disk and the network of that replica."
      - alert: ShardkvDiskFills
        # The last hour must confirm the trend, so that the alert ends once space is freed or the replica is gone.
        expr: >-
          (shardkv_disk_space_state > 0 or predict_linear(shardkv_disk_free_bytes[6h], 86400) < 0
          and 24 * (shardkv_disk_free_bytes offset 1h - shardkv_disk_free_bytes) > shardkv_disk_free_bytes)
          unless on (job, namespace, cluster, instance) shardkv:former_replica
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the disk of {{ $labels.instance }} is nearly full, or will be within a day"
          do: "Free space or enlarge the disk. Below --reserve-mb of free space, the group accepts only deletes."
      - alert: ShardkvCertificateExpires
        # A process computes its warning time from the lifetimes of its files. The fixed periods are for older
        # versions, which lack that metric.
        expr: >-
          (shardkv_certificate_warning_time_seconds <= time()
          or ((shardkv_certificate_expiry_time_seconds - time() < 14 * 86400
          or shardkv_revocation_list_expiry_time_seconds - time() < 86400)
          unless shardkv_certificate_warning_time_seconds)
          or shardkv_certificate_files_broken == 1)
          unless on (job, namespace, cluster, instance) shardkv:former_replica
        labels: {severity: warning}
        annotations:
          summary: "the TLS files of {{ $labels.instance }} expire soon, or cannot be used"
          do: >-
            Run `shardkv status`, which names the cause. Renew with `shardkv certs` or at your own CA, and replace
            the files, as `shardkv node --install` does. The process reloads them without a restart.
            For a proxy, read its log instead, and replace its files in place.
      - alert: ShardkvStateDamaged
        # A repair may take less time than one scrape interval, so the alert stays on for an hour.
        expr: >-
          (shardkv_scrub_damaged_files > 0 or shardkv_raft_state_lost == 1
          or time() - (shardkv_damage_found_time_seconds > 0) < 3600)
          unless on (job, namespace, cluster, instance) shardkv:former_replica
        labels: {severity: critical}
        annotations:
          summary: "a file of {{ $labels.instance }} was corrupt within the last hour; the replica repairs itself, or has stopped"
          do: "Read its log, and check the disk and the memory of that machine."
      - alert: ShardkvBackupOld
        # Unlike the times, the ages do not depend on any wall clock.
        expr: >-
          time() - max by (job, namespace, cluster) (shardkv_backup_time_seconds) > 2 * 86400
          or min by (job, namespace, cluster) (shardkv_backup_age_seconds) > 2 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the newest complete backup is more than two days old"
          do: "Run `shardkv backup create`, and check the scheduled backup job."
      - alert: ShardkvArchiveStopped
        # The metric is 0 in a cluster that has never archived its logs, which must not raise the alert.
        expr: >-
          time() - max by (job, namespace, cluster) (shardkv_archive_time_seconds > 0) > 600
          or min by (job, namespace, cluster) (shardkv_archive_age_seconds) > 600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the log has not been archived for ten minutes, so recent writes cannot be restored"
          do: "Check the service shardkv-archive."
      - alert: ShardkvNodeProblem
        expr: shardkv_node_problems > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "a node is unreachable, or cannot run one of its replicas"
          do: "`shardkv admin node list` names the node and the cause."
      - alert: ShardkvPlannerWaits
        expr: shardkv_planner_waiting == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "the planner has been waiting for an hour: {{ $labels.reason }}"
          do: "Remove the cause, usually by starting or adding a machine."
      - alert: ShardkvUnsafePlacement
        expr: shardkv_unsafe_placements > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the failure of one host or zone would leave a group without a majority"
          do: "`shardkv status` names the host or zone, and says how to spread the replicas."
      - alert: ShardkvProxyDown
        expr: shardkv:proxy_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the proxy {{ $labels.instance }} is unreachable"
          do: "Check the service shardkv-http or shardkv-redis there. Nodes do not restart proxies."
      - alert: ShardkvProxyNotReady
        expr: shardkv_proxy_ready == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the proxy {{ $labels.instance }} reaches no server of the cluster, so its requests fail"
          do: "Its log has the cause. If `shardkv status` is healthy, check the proxy's certificate and its network."
