# What somebody should see to, and how.
groups:
  - name: atoll
    rules:
      - alert: AtollDown
        expr: up{job="atoll"} == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Look at its log, and start it again. In a cluster the other nodes go on: atoll status shows which fragments have no copy now."
      - alert: AtollNodeLost
        expr: atoll_node_alive == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} hears nothing of node {{ $labels.node }}"
          description: "Start the node again, or remove it: docs/cluster.md says how. Until then, its fragments have a copy less."
      - alert: AtollGroupDown
        expr: max by (group) (atoll_group_up) == 0
        for: 30s
        annotations:
          summary: "replica group {{ $labels.group }} takes no commits"
          description: "SELECT problem FROM atoll.groups says why. Start the members that atoll.group_members shows as down, with their data: it goes on by itself when a quorum is back."
      - alert: AtollMemberDown
        expr: max by (group, member) (atoll_member_up) == 0
        for: 1m
        annotations:
          summary: "member {{ $labels.member }} of replica group {{ $labels.group }} is down"
          description: "SELECT problem FROM atoll.group_members says why. Start it again, and it catches up; or replace it: ALTER SITE {{ $labels.group }} OPTIONS (SET members '…')."
      - alert: AtollMemberStuck
        expr: max by (group, member) (atoll_member_stuck) > 0
        for: 30s
        annotations:
          summary: "member {{ $labels.member }} of replica group {{ $labels.group }} cannot apply the log"
          description: "The member cannot lead or serve reads. SELECT member, problem FROM atoll.group_members WHERE stuck shows the cause. If a row is too large, raise max_allowed_packet on that server. The member then catches up by itself."
      - alert: AtollFragmentLost
        expr: max by (table) (atoll_table_lost_fragments) > 0
        annotations:
          summary: "fragments of table {{ $labels.table }} have no up-to-date replica"
          description: "A site came back empty or with older data. SELECT * FROM atoll.replicas WHERE state = 'lost' lists the fragments. Put the real data back if you have it, then run ACCEPT DATA LOSS FOR TABLE {{ $labels.table }}."
      - alert: AtollGroupAtRisk
        expr: max by (group) (atoll_group_spare_members) == 0
        for: 5m
        annotations:
          summary: "replica group {{ $labels.group }} stops if one more member is lost"
          description: "Stop none of its members now. Bring back or replace those that atoll.group_members shows neither as leader nor as follower."
      - alert: AtollMemberBehind
        expr: max by (group, member) (atoll_member_lag_batches and atoll_member_up == 1) > 1000
        for: 5m
        annotations:
          summary: "member {{ $labels.member }} of replica group {{ $labels.group }} does not keep up"
          description: "Look at its disk, its load and the network to it, or replace it. When it lags by more than the group's max_log, it is built anew."
      - alert: AtollLeaderUnsteady
        expr: max by (group) (increase(atoll_group_elections_total[10m])) > 3
        annotations:
          summary: "replica group {{ $labels.group }} keeps changing its leader"
          description: "SELECT member, crashes, problem FROM atoll.group_members shows who fails. If members are slow and not lost, raise the group's option patience."
      - alert: AtollRefusesWrites
        expr: atoll_storage_refuses_writes == 1
        annotations:
          summary: "{{ $labels.instance }} takes no more writes"
          description: "Its disk is full, or fails. Make room, or move fragments to another site: MOVE FRAGMENT f TO site."
      - alert: AtollErrors
        expr: sum by (instance, sqlstate) (rate(atoll_errors_total{sqlstate=~"(53|58|XX).*"}[5m])) > 0
        for: 5m
        annotations:
          summary: "statements at {{ $labels.instance }} fail with {{ $labels.sqlstate }}"
          description: "53: something is used up, the message says what. 58: a file, or a site, fails. XX: a defect of Atoll's; its log has more."
      - alert: AtollSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(atoll_statement_seconds_bucket[5m]))) > 5
        for: 10m
        annotations:
          summary: "one statement in a hundred takes more than 5 s at {{ $labels.instance }}"
          description: "SELECT query, calls, mean_ms FROM atoll.statements ORDER BY total_ms DESC LIMIT 10 shows which; EXPLAIN ANALYZE shows where the time goes."
      - alert: AtollConnectionsRefused
        expr: sum by (instance, reason) (increase(atoll_connections_refused_total[5m])) > 0
        annotations:
          summary: "{{ $labels.instance }} refuses connections: {{ $labels.reason }}"
          description: "too_many: raise [limits] connections, or put a pool before it. password: somebody tries passwords, or has an old one."
      - alert: AtollConsumerBehind
        expr: atoll_consumer_lag_seconds > 300
        for: 5m
        annotations:
          summary: "consumer {{ $labels.consumer }} is 5 minutes behind"
          description: "SELECT last_error FROM atoll.consumers says what holds it up. If nothing does, it gets more events than it can take."
      - alert: AtollConsumerFailing
        expr: atoll_consumer_failing > 0
        for: 5m
        annotations:
          summary: "consumer {{ $labels.consumer }} cannot work"
          description: "SELECT last_error FROM atoll.consumers, at that node, says why. It goes on by itself when the cause is mended."
      - alert: AtollEventsRejected
        expr: sum by (consumer) (increase(atoll_consumer_events_total{outcome="rejected"}[10m])) > 0
        annotations:
          summary: "consumer {{ $labels.consumer }} sets events aside"
          description: "SELECT sqlstate, reason FROM atoll.rejected_{{ $labels.consumer }} says why. When that is mended: ALTER CONSUMER {{ $labels.consumer }} RETRY."
      - alert: AtollFilesRunOut
        expr: process_open_fds{job="atoll"} / process_max_fds{job="atoll"} > 0.8
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has nearly as many files and connections open as it may"
          description: "Raise the limit (ulimit -n, or LimitNOFILE in its unit) and start it again."
