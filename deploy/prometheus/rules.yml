# Alert rules for Mainstem. docs/operate/alerts.md has the procedure for each alert.
#
# The rules expect the jobs "mainstem" and "mainstem-streams", and a `cluster` label on each target, as in
# prometheus.yml. Each `runbook_url` is a path in the manual; prefix it with the address at which you host the manual.
groups:
  - name: mainstem-nodes
    rules:
      - alert: MainstemNodeDown
        expr: up{job="mainstem"} == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} is down
          description: >-
            Prometheus cannot scrape the node. Its replicas are offline, or the scrape configuration is wrong.
          runbook_url: docs/operate/alerts.md#mainstemnodedown

      - alert: MainstemTargetsMissing
        expr: absent(up{job="mainstem"})
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Prometheus has no Mainstem targets
          description: No job is named "mainstem", or it has no targets, so the other alerts cannot fire.
          runbook_url: docs/operate/alerts.md#mainstemtargetsmissing

      - alert: MainstemStreamMetricsMissing
        expr: |
          up{job="mainstem"} == 1
          unless on (cluster, instance) up{job="mainstem-streams"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Stream metrics of {{ $labels.instance }} are not scraped
          description: The alerts on streams and consumers cannot fire for the shards that this node leads.
          runbook_url: docs/operate/alerts.md#mainstemstreammetricsmissing

      - alert: MainstemNodeNotReady
        expr: mainstem_node_ready_state == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} is not ready
          description: The process is running, but does not serve clients. /readyz gives the reason.
          runbook_url: docs/operate/alerts.md#mainstemnodenotready

      - alert: MainstemNodeRestarting
        expr: changes(mainstem_node_start_time_seconds[30m]) >= 3
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} keeps restarting
          description: The node has restarted {{ $value }} times in 30 minutes.
          runbook_url: docs/operate/alerts.md#mainstemnoderestarting

      - alert: MainstemDiskLow
        expr: mainstem_storage_space_low > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} is low on disk space
          description: Free space is below storage.min_free. Publishes fail unless another node can lead their shard.
          runbook_url: docs/operate/alerts.md#mainstemdisklow

      - alert: MainstemDiskFilling
        expr: |
          predict_linear(mainstem_node_disk_free_bytes[1h], 6 * 3600) < 0
          and mainstem_node_disk_free_bytes < mainstem_node_disk_used_bytes
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} will be full within 6 hours
          description: The prediction assumes that free space keeps falling as it did in the last hour.
          runbook_url: docs/operate/alerts.md#mainstemdiskfilling

      - alert: MainstemDiskSlow
        expr: histogram_quantile(0.99, rate(mainstem_storage_sync_seconds_bucket[5m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} is slow
          description: The 99th percentile of its fsync latency is {{ $value | humanizeDuration }}.
          runbook_url: docs/operate/alerts.md#mainstemdiskslow

      - alert: MainstemClockWrong
        expr: mainstem_node_alarm_state{alarm=~"clock_jump|clock_off"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The clock of {{ $labels.instance }} is wrong
          description: >-
            Alarm {{ $labels.alarm }} is on. Expiry and scheduled delivery are suspended in the shards that the node
            leads.
          runbook_url: docs/operate/alerts.md#mainstemclockwrong

      - alert: MainstemDataDamaged
        expr: mainstem_node_alarm_state{alarm=~"damaged|poisoned|replicas_differ"} > 0
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} has damaged data or a failed disk
          description: Alarm {{ $labels.alarm }} is on. /v1/status gives the details.
          runbook_url: docs/operate/alerts.md#mainstemdatadamaged

      - alert: MainstemMessagesDamaged
        expr: mainstem_storage_damaged_batches > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} has damaged messages that it cannot repair
          description: '`mainstem cluster verify --status` lists the sequences.'
          runbook_url: docs/operate/alerts.md#mainstemmessagesdamaged

      - alert: MainstemMessagesRepaired
        expr: increase(mainstem_storage_repaired_batches_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has repaired damaged messages
          description: No message was lost, but the disk may be failing.
          runbook_url: docs/operate/alerts.md#mainstemmessagesrepaired

      - alert: MainstemTierFailing
        expr: mainstem_node_alarm_state{alarm=~"tier_damaged|tier_unavailable"} > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Node {{ $labels.instance }} has had alarm {{ $labels.alarm }} for 5 minutes
          description: '`mainstem cluster health` names the cause.'
          runbook_url: docs/operate/alerts.md#mainstemtierfailing

      - alert: MainstemOffloadBehind
        expr: mainstem_stream_offload_waiting_bytes > 2^30
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Stream {{ $labels.stream }} has over 1 GiB waiting to be offloaded
          description: These messages use disk space beyond the local limit.
          runbook_url: docs/operate/alerts.md#mainstemoffloadbehind

      - alert: MainstemAlarm
        expr: mainstem_node_alarm_state{alarm!~"clock_jump|clock_off|damaged.*|disk_low|poisoned|replicas_differ"} > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has raised alarm {{ $labels.alarm }}
          description: '/v1/status and the log of the node give the details.'
          runbook_url: docs/operate/alerts.md#mainstemalarm

      - alert: MainstemCertificateExpiring
        expr: mainstem_node_certificate_expiry_seconds - time() < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The certificate of {{ $labels.instance }} expires within 14 days
          description: 'Time left: {{ $value | humanizeDuration }}.'
          runbook_url: docs/operate/alerts.md#mainstemcertificateexpiring

      - alert: MainstemOverloaded
        expr: |
          sum by (cluster, instance) (rate(mainstem_base_budget_refusals_total[5m])) > 0
          or sum by (cluster, instance) (rate(mainstem_node_connection_refusals_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} is rejecting requests
          description: A memory budget or the connection limit has been reached repeatedly for 10 minutes.
          runbook_url: docs/operate/alerts.md#mainstemoverloaded

  - name: mainstem-replication
    rules:
      - alert: MainstemLeaderless
        expr: max by (cluster) (mainstem_raft_leaderless_groups) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Shards in cluster {{ $labels.cluster }} have no leader
          description: >-
            A node knows no leader for {{ $value }} Raft groups. Their shards are unavailable, unless only that node
            is cut off.
          runbook_url: docs/operate/alerts.md#mainstemleaderless

      - alert: MainstemNoQuorum
        expr: sum by (cluster) (mainstem_raft_no_quorum_groups) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Shards in cluster {{ $labels.cluster }} have no quorum
          description: The leaders of {{ $value }} Raft groups cannot reach a quorum, and reject publishes.
          runbook_url: docs/operate/alerts.md#mainstemnoquorum

      - alert: MainstemUnderReplicated
        expr: sum by (cluster) (mainstem_raft_under_replicated_groups) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Shards in cluster {{ $labels.cluster }} are under-replicated
          description: >-
            {{ $value }} Raft groups have a replica that is offline or lagging. Another failure can make them
            unavailable.
          runbook_url: docs/operate/alerts.md#mainstemunderreplicated

      - alert: MainstemLeadersUnstable
        expr: max by (cluster) (increase(mainstem_raft_leader_changes_total[15m]) / (mainstem_raft_held_groups > 0)) > 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Leaders in cluster {{ $labels.cluster }} keep changing
          description: Each Raft group has had {{ $value | humanize }} leader changes in 15 minutes, on average.
          runbook_url: docs/operate/alerts.md#mainstemleadersunstable

      - alert: MainstemUpgradeUnfinished
        expr: max by (cluster) (mainstem_control_supported_version) > max by (cluster) (mainstem_control_active_version)
        for: 7d
        labels:
          severity: info
        annotations:
          summary: The upgrade of cluster {{ $labels.cluster }} is unfinished
          description: Cluster version {{ $value }} has been supported by a node for a week, but is not active.
          runbook_url: docs/operate/alerts.md#mainstemupgradeunfinished

  - name: mainstem-regions
    rules:
      - alert: MainstemLinkDown
        expr: mainstem_gateway_open_links < mainstem_gateway_wanted_links
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Node {{ $labels.instance }} has lost a link to another cluster
          description: Mirrors and forwarded requests that use the link make no progress on this node.
          runbook_url: docs/operate/alerts.md#mainstemlinkdown

      - alert: MainstemMirrorLagging
        expr: max by (cluster, stream) (mainstem_gateway_mirror_behind_seconds) > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Mirror {{ $labels.stream }} in cluster {{ $labels.cluster }} is lagging
          description: >-
            The lag is {{ $value | humanizeDuration }}. A forced promotion would lose the missing messages.
          runbook_url: docs/operate/alerts.md#mainstemmirrorlagging

      - alert: MainstemSourceLagging
        expr: sum by (cluster, stream) (mainstem_gateway_source_missing_messages) > 100000
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Stream {{ $labels.stream }} in cluster {{ $labels.cluster }} lags behind its sources
          description: '{{ $value | humanize }} source messages have not been processed.'
          runbook_url: docs/operate/alerts.md#mainstemsourcelagging

      - alert: MainstemGatewayCertificateExpiring
        expr: mainstem_gateway_certificate_expiry_seconds - time() < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The gateway certificate of {{ $labels.instance }} expires within 14 days
          description: 'Time left: {{ $value | humanizeDuration }}.'
          runbook_url: docs/operate/alerts.md#mainstemgatewaycertificateexpiring

  - name: mainstem-streams
    rules:
      - alert: MainstemBackupOverdue
        expr: max by (cluster) (mainstem_control_overdue_backups) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A backup of cluster {{ $labels.cluster }} is overdue
          description: 'Backups without a successful run within their interval: {{ $value }}.'
          runbook_url: docs/operate/alerts.md#mainstembackupoverdue

      - alert: MainstemStreamNearlyFull
        expr: max by (cluster, stream_namespace, stream) (mainstem_stream_limit_usage_ratio{discard="new"}) > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Stream {{ $labels.stream_namespace }}/{{ $labels.stream }} is nearly full
          description: >-
            A shard has used {{ $value | humanizePercentage }} of its limit, and will reject publishes when it is
            full.
          runbook_url: docs/operate/alerts.md#mainstemstreamnearlyfull

      - alert: MainstemConsumerStalled
        expr: max by (cluster, stream_namespace, stream, consumer) (mainstem_consumer_stalled_seconds) > 600
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.stream_namespace }}/{{ $labels.stream }} is stalled
          description: >-
            It has messages to process, but has acknowledged none in a shard for {{ $value | humanizeDuration }}.
          runbook_url: docs/operate/alerts.md#mainstemconsumerstalled

      - alert: MainstemMessageStuck
        expr: >-
          max by (cluster, stream_namespace, stream, consumer) (mainstem_consumer_oldest_pending_seconds) > 600
          unless max by (cluster, stream_namespace, stream, consumer) (mainstem_consumer_stalled_seconds) > 600
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.stream_namespace }}/{{ $labels.stream }} has a stuck message
          description: >-
            It acknowledges other messages, but one has been pending for {{ $value | humanizeDuration }}.
          runbook_url: docs/operate/alerts.md#mainstemmessagestuck

      - alert: MainstemDeadLetters
        expr: sum by (cluster, stream_namespace, stream, consumer) (mainstem_consumer_dead_letters) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.stream_namespace }}/{{ $labels.stream }} has dead letters
          description: '{{ $value }} messages are not delivered again until they are replayed.'
          runbook_url: docs/operate/alerts.md#mainstemdeadletters

  - name: mainstem-access
    rules:
      - alert: MainstemClusterExposed
        expr: max by (cluster) (mainstem_access_exposed_state) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Access to cluster {{ $labels.cluster }} is not restricted
          description: >-
            The cluster is not closed, so anyone who can reach a client port can read or delete every stream.
          runbook_url: docs/operate/alerts.md#mainstemclusterexposed

      - alert: MainstemAuthenticationFailures
        expr: sum by (cluster, cause) (rate(mainstem_access_authentication_failures_total[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Clients of cluster {{ $labels.cluster }} fail to authenticate
          description: '{{ $value | printf "%.2f" }} requests per second fail, with the cause "{{ $labels.cause }}".'
          runbook_url: docs/operate/alerts.md#mainstemauthenticationfailures

      - alert: MainstemAccessDenied
        expr: sum by (cluster, action) (rate(mainstem_access_denials_total{enforced="true"}[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Clients of cluster {{ $labels.cluster }} are denied access
          description: '{{ $value | printf "%.2f" }} requests per second lack the permission "{{ $labels.action }}".'
          runbook_url: docs/operate/alerts.md#mainstemaccessdenied

      - alert: MainstemQuotaExceeded
        expr: sum by (cluster, quota) (rate(mainstem_quota_rejections_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A quota in cluster {{ $labels.cluster }} is rejecting requests
          description: '{{ $value | printf "%.2f" }} requests per second exceed a {{ $labels.quota }} quota.'
          runbook_url: docs/operate/alerts.md#mainstemquotaexceeded

      - alert: MainstemAuditBacklog
        expr: min by (cluster) (mainstem_audit_pending_events) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Audit events of cluster {{ $labels.cluster }} are not reaching the audit stream
          description: '{{ $value }} events are waiting. At 10,000, the cluster rejects most administrative changes.'
          runbook_url: docs/operate/alerts.md#mainstemauditbacklog
