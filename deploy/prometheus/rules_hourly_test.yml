# Tests of the alerts that take days to fire. Evaluating them every minute would be slow.
rule_files:
  - rules.yml
evaluation_interval: 1h

tests:
  - name: MainstemUpgradeUnfinished
    interval: 1h
    input_series:
      - series: mainstem_control_supported_version{cluster="a",instance="n1"}
        values: 4x170
      - series: mainstem_control_supported_version{cluster="a",instance="n2"}
        values: 4x170
      - series: mainstem_control_supported_version{cluster="b",instance="m1"}
        values: 3x170
      - series: mainstem_control_active_version{cluster="a",instance="n1"}
        values: 3x170
      - series: mainstem_control_active_version{cluster="a",instance="n2"}
        values: 3x170
      - series: mainstem_control_active_version{cluster="b",instance="m1"}
        values: 3x170
    alert_rule_test:
      - alertname: MainstemUpgradeUnfinished
        eval_time: 6d
        exp_alerts: []
    promql_expr_test:
      - expr: sum without (alertname, alertstate) (ALERTS{alertname="MainstemUpgradeUnfinished",alertstate="firing"})
        eval_time: 7d1h
        exp_samples:
          - labels: '{cluster="a",severity="info"}'
            value: 1
