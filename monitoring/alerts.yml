# Prometheus alerting rules. Each description gives the next steps for the operator.
groups:
  - name: atoll
    rules:
      - alert: AtollDown
        expr: up{job="atoll"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
          description: "Check the server's log and restart it. The other nodes of a cluster keep running. Run atoll status to see which fragments have no available replica."
      - alert: AtollNodeLost
        expr: atoll_node_alive == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} receives no heartbeats from node {{ $labels.node }}"
          description: "Restart or remove the node (see docs/operate/runbook.md). Until then, its fragments have one replica fewer."
      - alert: AtollGroupDown
        expr: max by (group) (atoll_group_up) == 0
        for: 30s
        annotations:
          summary: "replica group {{ $labels.group }} cannot commit"
          description: "SELECT problem FROM atoll.groups shows the cause. Restart the members that atoll.group_members lists as down, with their existing data. The group resumes automatically once it has a quorum."
      - alert: AtollMemberDown
        expr: max by (group, member) (atoll_member_up) == 0
        for: 1m
        annotations:
          summary: "member {{ $labels.member }} of replica group {{ $labels.group }} is down"
          description: "SELECT problem FROM atoll.group_members shows the cause. Restart the member so that it catches up, or replace it with ALTER SITE {{ $labels.group }} OPTIONS (SET members '…')."
      - alert: AtollMemberStuck
        expr: max by (group, member) (atoll_member_stuck) > 0
        for: 30s
        annotations:
          summary: "member {{ $labels.member }} of replica group {{ $labels.group }} cannot apply the log"
          description: "The member cannot lead or serve reads. SELECT member, problem FROM atoll.group_members WHERE stuck shows the cause. If a row is too large, raise max_allowed_packet on that server. The member then catches up automatically."
      - alert: AtollFragmentLost
        expr: max by (table) (atoll_table_lost_fragments) > 0
        annotations:
          summary: "fragments of table {{ $labels.table }} have no up-to-date replica"
          description: "A site restarted empty or with older data. SELECT * FROM atoll.replicas WHERE state = 'lost' lists the fragments. Restore the original data if you have it, then run ACCEPT DATA LOSS FOR TABLE {{ $labels.table }}."
      - alert: AtollUnderReplicated
        expr: max by (table) (atoll_table_under_replicated_fragments) > 0
        for: 15m
        annotations:
          summary: "fragments of table {{ $labels.table }} have too few available replicas"
          description: "SELECT * FROM atoll.under_replicated lists the fragments and the unavailable sites. Restart their nodes, or add a node on which the replicas can be rebuilt (see docs/operate/cluster.md)."
      - alert: AtollGroupAtRisk
        expr: max by (group) (atoll_group_spare_members) == 0
        for: 5m
        annotations:
          summary: "replica group {{ $labels.group }} loses its quorum if one more member is lost"
          description: "Do not stop any of its members. Restore or replace the members whose role in atoll.group_members is neither leader nor follower."
      - alert: AtollMemberBehind
        expr: max by (group, member) (atoll_member_lag_batches and atoll_member_up == 1) > 1000
        for: 5m
        annotations:
          summary: "member {{ $labels.member }} of replica group {{ $labels.group }} is lagging"
          description: "Check the member's disk, load and network connection, or replace it. If its lag exceeds the group's max_log, it is rebuilt."
      - alert: AtollLeaderUnsteady
        expr: max by (group) (increase(atoll_group_elections_total[10m])) > 3
        annotations:
          summary: "replica group {{ $labels.group }} keeps changing its leader"
          description: "SELECT member, crashes, problem FROM atoll.group_members shows which members are failing. If they are slow rather than down, raise the group's patience option."
      - alert: AtollRefusesWrites
        expr: atoll_storage_refuses_writes == 1
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes"
          description: "The disk is full or failing. Free some space, or move fragments to another site with MOVE FRAGMENT f TO site."
      - alert: AtollDiskDegraded
        expr: atoll_disk_degraded == 1
        for: 1m
        annotations:
          summary: "the disk of {{ $labels.instance }} is hung, slow or nearly full"
          description: "Other nodes lead its replica groups. Its log gives the cause. Free some space or replace the disk (see docs/operate/disk-faults.md)."
      - alert: AtollDamage
        expr: max(atoll_damage{state!="repaired"}) > 0
        for: 15m
        annotations:
          summary: "a file or a replica is damaged, and has not been repaired"
          description: "SELECT * FROM atoll.damage shows what is damaged, and why it is not repaired (see docs/operate/disk-faults.md)."
      - alert: AtollDamageRepaired
        expr: max(atoll_damage{state="repaired"}) > 0
        annotations:
          summary: "a damaged file or replica has been repaired in the last day"
          description: "SELECT * FROM atoll.damage names the node. Check its disk and memory."
      - alert: AtollErrors
        expr: sum by (instance, sqlstate) (rate(atoll_errors_total{sqlstate=~"(53|58|XX).*"}[5m])) > 0
        for: 5m
        annotations:
          summary: "statements on {{ $labels.instance }} fail with {{ $labels.sqlstate }}"
          description: "Class 53: a resource is exhausted, and the error message names it. Class 58: a file or site failed. Class XX: an internal error, with details in the server's log."
      - alert: AtollInternalError
        expr: increase(atoll_internal_errors_total[10m]) > 0
        annotations:
          summary: "{{ $labels.instance }} had an internal error or a panic"
          description: "This is a bug in Atoll, even if no statement has failed. Report it with the server's log, which gives the place in the source."
      - alert: AtollSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(atoll_statement_seconds_bucket[5m]))) > 5
        for: 10m
        annotations:
          summary: "p99 statement latency exceeds 5 s on {{ $labels.instance }}"
          description: "SELECT query, calls, mean_ms FROM atoll.statements ORDER BY total_ms DESC LIMIT 10 lists the most expensive statements. Profile them with EXPLAIN ANALYZE."
      - alert: AtollSessionBlocked
        expr: atoll_longest_lock_wait_seconds > 60
        annotations:
          summary: "a session on {{ $labels.instance }} has been blocked for {{ $value | humanizeDuration }}"
          description: "SELECT pid, wait_table, blocked_by, wait_sites FROM atoll.sessions WHERE wait_start IS NOT NULL shows the table and the blocker. End that session with pg_terminate_backend. If there is none, look for a prepared transaction in atoll.in_doubt."
      - alert: AtollConnectionsRefused
        expr: sum by (instance, reason) (increase(atoll_connections_refused_total[5m])) > 0
        annotations:
          summary: "{{ $labels.instance }} is rejecting connections: {{ $labels.reason }}"
          description: "too_many: raise limits.connections, or use a connection pooler. password: a client is using an outdated password or guessing passwords. For any refused login, the log has the address and the cause."
      - alert: AtollConsumerBehind
        expr: atoll_consumer_lag_seconds > 300
        for: 5m
        annotations:
          summary: "consumer {{ $labels.consumer }} is 5 minutes behind"
          description: "SELECT last_error FROM atoll.consumers shows any error. If there is none, events arrive faster than the consumer can process them."
      - alert: AtollConsumerFailing
        expr: atoll_consumer_failing > 0
        for: 5m
        annotations:
          summary: "consumer {{ $labels.consumer }} is failing"
          description: "SELECT last_error FROM atoll.consumers shows the cause. The consumer resumes automatically once the cause is fixed."
      - alert: AtollChangefeedFailing
        expr: atoll_changefeed_failing > 0
        for: 5m
        annotations:
          summary: "changefeed {{ $labels.changefeed }} is failing"
          description: "SELECT last_error FROM atoll.changefeeds shows the cause and the remedy."
      - alert: AtollJobFailing
        expr: atoll_jobs_failing{kind!~"consumer|changefeed"} > 0
        for: 15m
        annotations:
          summary: "the background job {{ $labels.kind }} on {{ $labels.instance }} is failing"
          description: "SELECT * FROM atoll.jobs WHERE failures > 0 shows the cause. The job is retried automatically."
      - alert: AtollJobPanicked
        expr: increase(atoll_job_panics_total[10m]) > 0
        annotations:
          summary: "the background job {{ $labels.kind }} on {{ $labels.instance }} was restarted after a panic"
          description: "This is a bug in Atoll. Report it with the server's log."
      - alert: AtollEventsRejected
        expr: sum by (consumer) (increase(atoll_consumer_events_total{outcome="rejected"}[10m])) > 0
        annotations:
          summary: "consumer {{ $labels.consumer }} is dead-lettering events"
          description: "SELECT sqlstate, reason FROM atoll.rejected_{{ $labels.consumer }} shows the cause. After fixing it, run ALTER CONSUMER {{ $labels.consumer }} RETRY."
      - alert: AtollBackupTooOld
        expr: time() - max without (instance) (atoll_backup_last_success_timestamp_seconds) > 2 * max without (instance) (atoll_backup_interval_seconds)
        for: 1h
        annotations:
          summary: "the last good backup in repository {{ $labels.repository }} is older than twice its interval"
          description: "SELECT * FROM atoll.backup_jobs shows whether backups fail, wait or take too long."
      - alert: AtollBackupFailing
        expr: max without (instance) (atoll_backup_failing) > 0
        for: 15m
        annotations:
          summary: "backups to repository {{ $labels.repository }} are failing"
          description: "SELECT last_error FROM atoll.repositories shows the cause. Scheduled backups are retried automatically."
      - alert: AtollChangeLogLagging
        expr: max without (instance) (atoll_change_log_lag_seconds) > 60
        for: 5m
        annotations:
          summary: "the change log is archived with a delay of {{ $value | humanizeDuration }}"
          description: "Later commits cannot be restored yet. SELECT error FROM atoll.change_log shows the cause."
      - alert: AtollChangeLogWaitsForRegion
        expr: max without (instance) (atoll_change_log_missing_regions) > 0
        for: 30s
        annotations:
          summary: "archiving and replication slots wait for a region that does not respond"
          description: "SELECT * FROM atoll.regions shows the region. Until it returns, the others' changes count toward max_log and slot_disk_limit."
      - alert: AtollChangeLogGap
        # A new series counts in full, because a server can find a gap before its first scrape.
        expr: max without (instance) ((atoll_change_log_gaps_total unless atoll_change_log_gaps_total offset 1h) or increase(atoll_change_log_gaps_total[1h])) > 0
        annotations:
          summary: "the change log has a gap"
          description: "The times from the gap to the next backup cannot be restored. SELECT * FROM atoll.backups shows whether that backup exists."
      - alert: AtollStandbyLagging
        expr: max without (instance) (atoll_standby_lag_seconds - atoll_standby_delay_seconds) > 60
        for: 5m
        annotations:
          summary: "the standby is {{ $value | humanizeDuration }} further behind its primary than its delay"
          description: "A failover could lose these commits, or wait for them. Compare atoll.standby with atoll.change_log on the primary."
      - alert: AtollStandbyFailing
        expr: max without (instance) (atoll_standby_failing) > 0
        for: 2m
        annotations:
          summary: "the standby cannot apply the change log"
          description: "SELECT problem FROM atoll.standby shows the cause."
      - alert: AtollPrimaryFenced
        expr: max without (instance) (atoll_standby_fenced) > 0
        annotations:
          summary: "another cluster has been promoted in place of this one"
          description: "This cluster rejects writes. Send clients to the new primary, and let this cluster follow it."
      - alert: AtollReplicationSlotLagging
        expr: max without (instance) (atoll_replication_slot_lag_bytes) > max without (instance) (atoll_replication_slot_limit_bytes) / 2
        for: 5m
        annotations:
          summary: "a replication slot retains {{ $value | humanize1024 }}B, more than half of slot_disk_limit"
          description: "At the limit, it is invalidated. SELECT * FROM pg_replication_slots shows which slot it is, and whether its consumer is connected."
      - alert: AtollReplicationSlotInvalidated
        expr: max without (instance) (atoll_replication_slots_invalidated) > 0
        annotations:
          summary: "a replication slot is invalidated"
          description: "Its consumer gets no more changes. SELECT slot_name FROM pg_replication_slots WHERE wal_status = 'lost' names it."
      - alert: AtollFilesRunOut
        expr: process_open_fds{job="atoll"} / process_max_fds{job="atoll"} > 0.8
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} is using more than 80% of its file descriptors"
          description: "Raise the limit (ulimit -n, or LimitNOFILE in the systemd unit) and restart the server."
