# Run with `promtool test rules *_test.yml`.
#
# Each test checks that its alert does not fire too early, and then that it fires for the faulty series only.
rule_files:
  - rules.yml
evaluation_interval: 1m

tests:
  - name: MainstemNodeDown
    interval: 1m
    input_series:
      - series: up{cluster="a",instance="n1",job="mainstem"}
        values: 1 0x10
      - series: up{cluster="a",instance="n2",job="mainstem"}
        values: 1 0 1x9
      - series: up{job="other",instance="x"}
        values: 0x10
    alert_rule_test:
      - alertname: MainstemNodeDown
        eval_time: 2m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemNodeDown",alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - labels: '{cluster="a",instance="n1",job="mainstem",severity="critical"}'
            value: 1

  - name: MainstemTargetsMissing
    interval: 1m
    input_series:
      - series: up{job="mainstem",instance="n1"}
        values: 1x10 stale
    alert_rule_test:
      - alertname: MainstemTargetsMissing
        eval_time: 10m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemTargetsMissing",alertstate="firing"})
        eval_time: 17m
        exp_samples:
          - labels: '{job="mainstem",severity="critical"}'
            value: 1

  - name: MainstemStreamMetricsMissing
    interval: 1m
    input_series:
      - series: up{cluster="a",instance="n1",job="mainstem"}
        values: 1x20
      - series: up{cluster="a",instance="n2",job="mainstem"}
        values: 1x20
      - series: up{cluster="a",instance="n1",job="mainstem-streams"}
        values: 0x20
      - series: up{cluster="a",instance="n2",job="mainstem-streams"}
        values: 1x20
    alert_rule_test:
      - alertname: MainstemStreamMetricsMissing
        eval_time: 9m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemStreamMetricsMissing",alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - labels: '{cluster="a",instance="n1",job="mainstem",severity="warning"}'
            value: 1

  - name: MainstemNodeNotReady
    interval: 1m
    input_series:
      - series: mainstem_node_ready_state{cluster="a",instance="n1"}
        values: 0x10
      - series: mainstem_node_ready_state{cluster="a",instance="n2"}
        values: 0x2 1x8
    alert_rule_test:
      - alertname: MainstemNodeNotReady
        eval_time: 4m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemNodeNotReady",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="critical"}'
            value: 1

  - name: MainstemNodeRestarting
    interval: 1m
    input_series:
      - series: mainstem_node_start_time_seconds{cluster="a",instance="n1"}
        values: 0 0 100 100 200 200 300 300
      - series: mainstem_node_start_time_seconds{cluster="a",instance="n2"}
        values: 0 0 100x5
    alert_rule_test:
      - alertname: MainstemNodeRestarting
        eval_time: 5m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemNodeRestarting",alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="warning"}'
            value: 1

  - name: MainstemDiskLow
    interval: 1m
    input_series:
      - series: mainstem_storage_space_low{cluster="a",instance="n1"}
        values: 0 1x5
      - series: mainstem_storage_space_low{cluster="a",instance="n2"}
        values: 0x6
    alert_rule_test:
      - alertname: MainstemDiskLow
        eval_time: 1m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemDiskLow",alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="critical"}'
            value: 1

  - name: MainstemDiskFilling
    interval: 1m
    input_series:
      - series: mainstem_node_disk_free_bytes{cluster="a",instance="n1"}
        values: 1000-5x60
      - series: mainstem_node_disk_free_bytes{cluster="a",instance="n2"}
        values: 1000-1x60
      - series: mainstem_node_disk_used_bytes{cluster="a",instance="n1"}
        values: 5000+5x60
      - series: mainstem_node_disk_used_bytes{cluster="a",instance="n2"}
        values: 5000+1x60
    alert_rule_test:
      - alertname: MainstemDiskFilling
        eval_time: 25m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemDiskFilling",alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="warning"}'
            value: 1

  - name: MainstemDiskSlow
    interval: 1m
    input_series:
      - series: mainstem_storage_sync_seconds_bucket{cluster="a",instance="n1",le="1"}
        values: 0+90x20
      - series: mainstem_storage_sync_seconds_bucket{cluster="a",instance="n2",le="1"}
        values: 0+100x20
      - series: mainstem_storage_sync_seconds_bucket{cluster="a",instance="n1",le="2.5"}
        values: 0+100x20
      - series: mainstem_storage_sync_seconds_bucket{cluster="a",instance="n2",le="2.5"}
        values: 0+100x20
      - series: mainstem_storage_sync_seconds_bucket{cluster="a",instance="n1",le="+Inf"}
        values: 0+100x20
      - series: mainstem_storage_sync_seconds_bucket{cluster="a",instance="n2",le="+Inf"}
        values: 0+100x20
    alert_rule_test:
      - alertname: MainstemDiskSlow
        eval_time: 9m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemDiskSlow",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="warning"}'
            value: 1

  - name: MainstemClockWrong
    interval: 1m
    input_series:
      - series: mainstem_node_alarm_state{cluster="a",instance="n1",alarm="clock_off"}
        values: 1x10
      - series: mainstem_node_alarm_state{cluster="a",instance="n2",alarm="clock_off"}
        values: 1x2 0x8
    alert_rule_test:
      - alertname: MainstemClockWrong
        eval_time: 4m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemClockWrong",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{cluster="a",instance="n1",alarm="clock_off",severity="warning"}'
            value: 1

  - name: MainstemDataDamaged
    interval: 1m
    input_series:
      - series: mainstem_node_alarm_state{cluster="a",instance="n1",alarm="damaged"}
        values: 0 0 1 1
      - series: mainstem_node_alarm_state{cluster="a",instance="n2",alarm="damaged"}
        values: 0x3
    alert_rule_test:
      - alertname: MainstemDataDamaged
        eval_time: 1m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemDataDamaged",alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - labels: '{cluster="a",instance="n1",alarm="damaged",severity="critical"}'
            value: 1

  - name: MainstemMessagesDamaged
    interval: 1m
    input_series:
      - series: mainstem_storage_damaged_batches{cluster="a",instance="n1"}
        values: 0 0 1 1 1
      - series: mainstem_storage_damaged_batches{cluster="a",instance="n2"}
        values: 0x4
    alert_rule_test:
      - alertname: MainstemMessagesDamaged
        eval_time: 1m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemMessagesDamaged",alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="critical"}'
            value: 1

  - name: MainstemMessagesRepaired
    interval: 1m
    input_series:
      - series: mainstem_storage_repaired_batches_total{cluster="a",instance="n1"}
        values: 0 0 1 1 1
      - series: mainstem_storage_repaired_batches_total{cluster="a",instance="n2"}
        values: 0x4
    alert_rule_test:
      - alertname: MainstemMessagesRepaired
        eval_time: 1m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemMessagesRepaired",alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="warning"}'
            value: 1

  - name: MainstemTierFailing
    interval: 1m
    input_series:
      - series: mainstem_node_alarm_state{cluster="a",instance="n1",alarm="tier_unavailable"}
        values: 1x6
      - series: mainstem_node_alarm_state{cluster="a",instance="n2",alarm="tier_shared"}
        values: 1x6
    alert_rule_test:
      - alertname: MainstemTierFailing
        eval_time: 4m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemTierFailing",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{cluster="a",instance="n1",alarm="tier_unavailable",severity="critical"}'
            value: 1

  - name: MainstemOffloadBehind
    interval: 1m
    input_series:
      - series: mainstem_stream_offload_waiting_bytes{cluster="a",stream="events"}
        values: 2000000000x16
      - series: mainstem_stream_offload_waiting_bytes{cluster="a",stream="orders"}
        values: 8000000x16
    alert_rule_test:
      - alertname: MainstemOffloadBehind
        eval_time: 14m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemOffloadBehind",alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - labels: '{cluster="a",stream="events",severity="warning"}'
            value: 1

  - name: MainstemAlarm
    interval: 1m
    input_series:
      - series: mainstem_node_alarm_state{cluster="a",instance="n1",alarm="quarantine"}
        values: 0 1x5
      - series: mainstem_node_alarm_state{cluster="a",instance="n2",alarm="quarantine"}
        values: 0x6
      - series: mainstem_node_alarm_state{cluster="a",instance="n1",alarm="disk_low"}
        values: 1x6
      - series: mainstem_node_alarm_state{cluster="a",instance="n2",alarm="disk_low"}
        values: 1x6
    alert_rule_test:
      - alertname: MainstemAlarm
        eval_time: 1m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemAlarm",alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - labels: '{cluster="a",instance="n1",alarm="quarantine",severity="warning"}'
            value: 1

  - name: MainstemCertificateExpiring
    interval: 1m
    input_series:
      - series: mainstem_node_certificate_expiry_seconds{cluster="a",instance="n1"}
        values: 1123200x20
      - series: mainstem_node_certificate_expiry_seconds{cluster="a",instance="n2"}
        values: 1296000x20
    alert_rule_test:
      - alertname: MainstemCertificateExpiring
        eval_time: 9m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemCertificateExpiring",alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="warning"}'
            value: 1

  - name: MainstemOverloaded
    interval: 1m
    input_series:
      - series: mainstem_base_budget_refusals_total{cluster="a",instance="n1",budget="publish"}
        values: 0+5x20
      - series: mainstem_base_budget_refusals_total{cluster="a",instance="n2",budget="publish"}
        values: 0 5x19
      - series: mainstem_node_connection_refusals_total{cluster="a",instance="n3"}
        values: 0+1x20
    alert_rule_test:
      - alertname: MainstemOverloaded
        eval_time: 9m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemOverloaded",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="warning"}'
            value: 1
          - labels: '{cluster="a",instance="n3",severity="warning"}'
            value: 1

  - name: MainstemLeaderless
    interval: 1m
    input_series:
      - series: mainstem_raft_leaderless_groups{cluster="a",instance="n1"}
        values: 0 2x5
      - series: mainstem_raft_leaderless_groups{cluster="a",instance="n2"}
        values: 0 2x5
      - series: mainstem_raft_leaderless_groups{cluster="b",instance="m1"}
        values: 0 2 0x4
    alert_rule_test:
      - alertname: MainstemLeaderless
        eval_time: 1m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemLeaderless",alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - labels: '{cluster="a",severity="critical"}'
            value: 1

  - name: MainstemNoQuorum
    interval: 1m
    input_series:
      - series: mainstem_raft_no_quorum_groups{cluster="a",instance="n1"}
        values: 0 2x5
      - series: mainstem_raft_no_quorum_groups{cluster="a",instance="n2"}
        values: 0 2x5
      - series: mainstem_raft_no_quorum_groups{cluster="b",instance="m1"}
        values: 0 2 0x4
    alert_rule_test:
      - alertname: MainstemNoQuorum
        eval_time: 1m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemNoQuorum",alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - labels: '{cluster="a",severity="critical"}'
            value: 1

  - name: MainstemUnderReplicated
    interval: 1m
    input_series:
      - series: mainstem_raft_under_replicated_groups{cluster="a",instance="n1"}
        values: 3x10
      - series: mainstem_raft_under_replicated_groups{cluster="a",instance="n2"}
        values: 3x10
      - series: mainstem_raft_under_replicated_groups{cluster="b",instance="m1"}
        values: 3x3 0x7
    alert_rule_test:
      - alertname: MainstemUnderReplicated
        eval_time: 4m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemUnderReplicated",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{cluster="a",severity="warning"}'
            value: 1

  - name: MainstemLeadersUnstable
    interval: 1m
    input_series:
      - series: mainstem_raft_leader_changes_total{cluster="a",instance="n1"}
        values: 0+10x30
      - series: mainstem_raft_leader_changes_total{cluster="a",instance="n2"}
        values: 0+10x30
      - series: mainstem_raft_leader_changes_total{cluster="b",instance="m1"}
        values: 0+1x30
      - series: mainstem_raft_held_groups{cluster="a",instance="n1"}
        values: 5x30
      - series: mainstem_raft_held_groups{cluster="a",instance="n2"}
        values: 5x30
      - series: mainstem_raft_held_groups{cluster="b",instance="m1"}
        values: 5x30
    alert_rule_test:
      - alertname: MainstemLeadersUnstable
        eval_time: 5m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemLeadersUnstable",alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - labels: '{cluster="a",severity="warning"}'
            value: 1

  - name: MainstemLinkDown
    interval: 1m
    input_series:
      - series: mainstem_gateway_open_links{cluster="a",instance="n1"}
        values: 1x5
      - series: mainstem_gateway_open_links{cluster="a",instance="n2"}
        values: 2x5
      - series: mainstem_gateway_wanted_links{cluster="a",instance="n1"}
        values: 2x5
      - series: mainstem_gateway_wanted_links{cluster="a",instance="n2"}
        values: 2x5
    alert_rule_test:
      - alertname: MainstemLinkDown
        eval_time: 1m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemLinkDown",alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="warning"}'
            value: 1

  - name: MainstemMirrorLagging
    interval: 1m
    input_series:
      - series: mainstem_gateway_mirror_behind_seconds{cluster="a",instance="n1",stream="orders"}
        values: 90+60x10
      - series: mainstem_gateway_mirror_behind_seconds{cluster="a",instance="n2",stream="orders"}
        values: 90+60x10
      - series: mainstem_gateway_mirror_behind_seconds{cluster="b",instance="m1",stream="orders"}
        values: 59x10
    alert_rule_test:
      - alertname: MainstemMirrorLagging
        eval_time: 4m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemMirrorLagging",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{cluster="a",stream="orders",severity="warning"}'
            value: 1

  - name: MainstemBackupOverdue
    interval: 1m
    input_series:
      - series: mainstem_control_overdue_backups{cluster="a",instance="n1"}
        values: 1x10
      - series: mainstem_control_overdue_backups{cluster="a",instance="n2"}
        values: 1x10
      - series: mainstem_control_overdue_backups{cluster="b",instance="m1"}
        values: 0x10
    alert_rule_test:
      - alertname: MainstemBackupOverdue
        eval_time: 4m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemBackupOverdue",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{cluster="a",severity="warning"}'
            value: 1

  - name: MainstemSourceLagging
    interval: 1m
    input_series:
      - series: mainstem_gateway_source_missing_messages{cluster="a",instance="n1",stream="all"}
        values: 60000x20
      - series: mainstem_gateway_source_missing_messages{cluster="a",instance="n2",stream="all"}
        values: 60000x20
      - series: mainstem_gateway_source_missing_messages{cluster="b",instance="m1",stream="all"}
        values: 500000-50000x10 0x9
    alert_rule_test:
      - alertname: MainstemSourceLagging
        eval_time: 14m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemSourceLagging",alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - labels: '{cluster="a",stream="all",severity="warning"}'
            value: 1

  - name: MainstemGatewayCertificateExpiring
    interval: 1m
    input_series:
      - series: mainstem_gateway_certificate_expiry_seconds{cluster="a",instance="n1"}
        values: 1123200x20
      - series: mainstem_gateway_certificate_expiry_seconds{cluster="a",instance="n2"}
        values: 1296000x20
    alert_rule_test:
      - alertname: MainstemGatewayCertificateExpiring
        eval_time: 9m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemGatewayCertificateExpiring",alertstate="firing"})
        eval_time: 11m
        exp_samples:
          - labels: '{cluster="a",instance="n1",severity="warning"}'
            value: 1

  - name: MainstemStreamNearlyFull
    interval: 1m
    input_series:
      - series: mainstem_stream_limit_usage_ratio{cluster="a",instance="n1",stream_namespace="default",stream="orders",discard="new"}
        values: 0.95x10
      - series: mainstem_stream_limit_usage_ratio{cluster="a",instance="n1",stream_namespace="default",stream="logs",discard="old"}
        values: 1x10
      - series: mainstem_stream_limit_usage_ratio{cluster="a",instance="n1",stream_namespace="default",stream="jobs",discard="new"}
        values: 0.5x10
    alert_rule_test:
      - alertname: MainstemStreamNearlyFull
        eval_time: 4m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemStreamNearlyFull",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{cluster="a",stream_namespace="default",stream="orders",severity="warning"}'
            value: 1

  - name: MainstemConsumerStalled
    interval: 1m
    input_series:
      - series: mainstem_consumer_stalled_seconds{cluster="a",instance="n1",stream_namespace="default",stream="orders",consumer="billing"}
        values: 0+60x20
      - series: mainstem_consumer_stalled_seconds{cluster="a",instance="n2",stream_namespace="default",stream="orders",consumer="billing"}
        values: 0x20
      - series: mainstem_consumer_stalled_seconds{cluster="a",instance="n1",stream_namespace="default",stream="orders",consumer="batch"}
        values: 0+60x9 0+60x10
    alert_rule_test:
      - alertname: MainstemConsumerStalled
        eval_time: 10m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemConsumerStalled",alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - labels: '{cluster="a",stream_namespace="default",stream="orders",consumer="billing",severity="warning"}'
            value: 1

  - name: MainstemMessageStuck
    interval: 1m
    input_series:
      - series: mainstem_consumer_oldest_pending_seconds{cluster="a",instance="n1",stream_namespace="default",stream="orders",consumer="billing"}
        values: 0+60x20
      - series: mainstem_consumer_oldest_pending_seconds{cluster="a",instance="n1",stream_namespace="default",stream="orders",consumer="batch"}
        values: 0+60x20
      - series: mainstem_consumer_stalled_seconds{cluster="a",instance="n1",stream_namespace="default",stream="orders",consumer="batch"}
        values: 0+60x20
    alert_rule_test:
      - alertname: MainstemMessageStuck
        eval_time: 10m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemMessageStuck",alertstate="firing"})
        eval_time: 13m
        exp_samples:
          - labels: '{cluster="a",stream_namespace="default",stream="orders",consumer="billing",severity="warning"}'
            value: 1

  - name: MainstemDeadLetters
    interval: 1m
    input_series:
      - series: mainstem_consumer_dead_letters{cluster="a",instance="n1",stream_namespace="default",stream="orders",consumer="billing"}
        values: 2x2 stale
      - series: mainstem_consumer_dead_letters{cluster="a",instance="n2",stream_namespace="default",stream="orders",consumer="billing"}
        values: _ _ _ 2x7
      - series: mainstem_consumer_dead_letters{cluster="a",instance="n1",stream_namespace="default",stream="orders",consumer="batch"}
        values: 1x2 0x8
    alert_rule_test:
      - alertname: MainstemDeadLetters
        eval_time: 4m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemDeadLetters",alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - labels: '{cluster="a",stream_namespace="default",stream="orders",consumer="billing",severity="warning"}'
            value: 1

  - name: MainstemClusterExposed
    interval: 1m
    input_series:
      - series: mainstem_access_exposed_state{cluster="a",instance="n1"}
        values: 1x20
      - series: mainstem_access_exposed_state{cluster="a",instance="n2"}
        values: 1x20
      - series: mainstem_access_exposed_state{cluster="b",instance="m1"}
        values: 0x20
    alert_rule_test:
      - alertname: MainstemClusterExposed
        eval_time: 14m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemClusterExposed",alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - labels: '{cluster="a",severity="warning"}'
            value: 1

  - name: MainstemAuthenticationFailures
    interval: 1m
    input_series:
      - series: mainstem_access_authentication_failures_total{cluster="a",instance="n1",cause="expired"}
        values: 0+10x20
      - series: mainstem_access_authentication_failures_total{cluster="a",instance="n2",cause="expired"}
        values: 0+10x20
      - series: mainstem_access_authentication_failures_total{cluster="b",instance="m1",cause="expired"}
        values: 0 500x19
    alert_rule_test:
      - alertname: MainstemAuthenticationFailures
        eval_time: 9m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemAuthenticationFailures",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{cluster="a",cause="expired",severity="warning"}'
            value: 1

  - name: MainstemAccessDenied
    interval: 1m
    input_series:
      - series: mainstem_access_denials_total{cluster="a",instance="n1",action="read",enforced="true"}
        values: 0+10x20
      - series: mainstem_access_denials_total{cluster="a",instance="n2",action="read",enforced="true"}
        values: 0+10x20
      - series: mainstem_access_denials_total{cluster="b",instance="m1",action="read",enforced="true"}
        values: 0+1x20
      - series: mainstem_access_denials_total{cluster="c",instance="k1",action="read",enforced="false"}
        values: 0+100x20
    alert_rule_test:
      - alertname: MainstemAccessDenied
        eval_time: 9m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemAccessDenied",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{cluster="a",action="read",severity="warning"}'
            value: 1

  - name: MainstemQuotaExceeded
    interval: 1m
    input_series:
      - series: mainstem_quota_rejections_total{cluster="a",instance="n1",quota="namespace_bytes"}
        values: 0+1x20
      - series: mainstem_quota_rejections_total{cluster="a",instance="n2",quota="namespace_bytes"}
        values: 0+1x20
      - series: mainstem_quota_rejections_total{cluster="b",instance="m1",quota="namespace_bytes"}
        values: 0 50x19
    alert_rule_test:
      - alertname: MainstemQuotaExceeded
        eval_time: 9m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemQuotaExceeded",alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - labels: '{cluster="a",quota="namespace_bytes",severity="warning"}'
            value: 1

  - name: MainstemAuditBacklog
    interval: 1m
    input_series:
      - series: mainstem_audit_pending_events{cluster="a",instance="n1"}
        values: 1+1x20
      - series: mainstem_audit_pending_events{cluster="a",instance="n2"}
        values: 1+1x20
      - series: mainstem_audit_pending_events{cluster="b",instance="m1"}
        values: 3x9 0 2x9
    alert_rule_test:
      - alertname: MainstemAuditBacklog
        eval_time: 14m
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemAuditBacklog",alertstate="firing"})
        eval_time: 16m
        exp_samples:
          - labels: '{cluster="a",severity="warning"}'
            value: 1
