# Alert rules for elastic-daemon. docs/operations.md#alerts has a section for each.
#
# Load this file with `rule_files`, as in prometheus.yml. Adjust durations and severities freely, but keep the names,
# which the runbook uses. docs/metrics.md#prometheus-and-grafana shows how to point `runbook_url` at your own copy.
groups:
  - name: elastic-daemon
    rules:
      - alert: DaemonDown
        expr: up{job="elastic-daemon"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: "The scrape failed, so the daemon is down or unreachable. /metrics responds even while the front end is down."
          runbook_url: "docs/operations.md#daemon-down"

      - alert: UnplannedRestart
        expr: time() - elastic_unplanned_restart_timestamp_seconds{cause=~"crash|takeover"} < 900
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has restarted after a {{ $labels.cause }}"
          description: "Nobody had asked the daemon or its previous head to stop. The events before unplanned_restart show what it was doing."
          runbook_url: "docs/operations.md#unplanned-restart"

      - alert: ServiceInterrupted
        # This needs no stored state, so it also covers a replaced pod.
        expr: >-
          elastic_status{status="starting"} == 1
          and on (job, instance) max_over_time(elastic_status{status=~"ok|degraded"}[2h]) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} was serving, and is starting again"
          description: "It serves nothing until its ranks have loaded. The `doing` field of /health shows the progress."
          runbook_url: "docs/operations.md#service-interrupted"

      - alert: Unavailable
        expr: elastic_status{status="unavailable"} == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot serve"
          description: "The remaining ranks cannot hold every expert. /health gives the reason. Requests get 503 after the hold timeout."
          runbook_url: "docs/operations.md#unavailable"

      - alert: RecoveryStuck
        expr: elastic_status{status="recovering"} == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has been recovering for 30 s"
          description: "A recovery takes a fraction of a second. The `doing` field of /health shows what it is waiting for."
          runbook_url: "docs/operations.md#recovery-stuck"

      - alert: StartStuck
        expr: elastic_status{status="starting"} == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has been starting for half an hour"
          description: "The `doing` field of /health shows what it is waiting for."
          runbook_url: "docs/operations.md#start-stuck"

      - alert: RankSuspect
        expr: elastic_rank_info{state="suspect"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "Rank {{ $labels.rank }} of {{ $labels.instance }} has been suspect for 2 minutes"
          description: "It still serves, and may be slowing all ranks down. Rank `none` is the spare {{ $labels.UUID }}. /health has the reason."
          runbook_url: "docs/operations.md#rank-suspect"

      - alert: Degraded
        expr: elastic_status{status="degraded"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} serves with fewer ranks than its target"
          description: >-
            Lost ranks have not rejoined within 15 minutes: no GPU is usable, they fail to start, or they are parked.
            {{ range printf `elastic_rank_info{instance=%q,state=~"excluded|parked|starting"}` $labels.instance | query -}}
            Rank {{ .Labels.rank }} on {{ .Labels.Hostname }}{{ with .Labels.UUID }} ({{ . }}){{ end }} is {{ .Labels.state }}. {{ end -}}
            /health gives the reason for each.
          runbook_url: "docs/operations.md#degraded"

      - alert: NoSpareCopies
        expr: elastic_expert_safety < 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the next rank loss needs a disk read, or cannot be survived"
          description: "An expert has only one replica and no host copy."
          runbook_url: "docs/operations.md#no-spare-copies"

      - alert: NoLossSurvivable
        expr: elastic_survivable_losses < 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: one more rank loss stops the service"
          description: "The remaining ranks would have too few slots for all experts."
          runbook_url: "docs/operations.md#no-loss-survivable"

      - alert: RequestsLost
        expr: increase(elastic_requests_lost_total[10m]) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has lost requests"
          description: "Clients saw an error. The requests_lost event gives the reason."
          runbook_url: "docs/operations.md#requests-lost"

      - alert: RequestsRefused
        expr: increase(elastic_requests_refused_total[5m]) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses requests"
          description: "Clients got 503, because the queue was full or they had waited too long."
          runbook_url: "docs/operations.md#requests-refused"

      - alert: RequestsFailing
        # A stream that ends in an error has the status 200.
        expr: >-
          sum by (instance) (increase(http_requests_total{job="elastic-daemon",status="5xx"}[5m])
          or increase(vllm:request_success_total{job="elastic-daemon",finished_reason="error"}[5m]))
          > 0.01 * sum by (instance) (increase(http_requests_total{job="elastic-daemon"}[5m]))
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} fails more than 1% of its requests"
          description: "The access log has the status and the id of each."
          runbook_url: "docs/operations.md#requests-failing"

      - alert: SlowRecovery
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(elastic_client_gap_seconds_bucket[30m]))) > 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: clients waited more than a second for a token during a recovery"
          description: "elastic_recovery_seconds shows which phase was slow."
          runbook_url: "docs/operations.md#slow-recovery"

      - alert: RecoveringOften
        # increase() extrapolates, so that three recoveries give slightly more than 3.
        expr: >-
          sum by (instance) (increase(elastic_recovery_seconds_count{kind=~"shrink|regroup",phase="total"}[1h])
          or -increase(elastic_planned_recoveries_total[1h])) > 3.5
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has recovered more than three times in an hour"
          description: "One rank, GPU or request is usually the cause. See the events rank_excluded and rank_fault."
          runbook_url: "docs/operations.md#recovering-often"

      - alert: WatchdogDown
        expr: elastic_watchdog_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the GPUs or a rank are not monitored"
          description: "A dead process is still detected, but a silent GPU failure is not."
          runbook_url: "docs/operations.md#watchdog-down"

      - alert: GpuExcluded
        expr: time() - elastic_gpu_verdict_timestamp_seconds < 600
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: GPU {{ $labels.UUID }} of rank {{ $labels.rank }} on {{ $labels.Hostname }} is unhealthy"
          description: "Signal {{ $labels.signal }}. The event `verdict` has the evidence."
          runbook_url: "docs/operations.md#gpu-excluded"

      - alert: NodeNeedsReboot
        expr: elastic_node_needs_reboot == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.Hostname }} needs a reboot"
          description: "A GPU has left the bus, or the driver asks for a reboot. /health has the reason in needs_reboot."
          runbook_url: "docs/operations.md#node-needs-reboot"

      - alert: CheckpointUnusable
        expr: elastic_checkpoint_usable == 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: the checkpoint on {{ $labels.Hostname }} has changed or cannot be read"
          description: "No rank there can restart, and a recovery that needs it fails. /health has the checkpoint_error."
          runbook_url: "docs/operations.md#checkpoint-unusable"

      - alert: CorruptionDetected
        expr: time() - elastic_corruption_timestamp_seconds{action!="none"} < 600
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} may have sent wrong answers"
          description: "GPU {{ $labels.UUID }} of rank {{ $labels.rank }} on {{ $labels.Hostname }} failed its {{ $labels.cause }}; the action was {{ $labels.action }}. The event corruption_detected has the time of the last good check."
          runbook_url: "docs/operations.md#corruption-detected"

      - alert: AuditInconclusive
        expr: time() - elastic_corruption_timestamp_seconds{action="none"} < 600
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: ranks compute different results from the same input"
          description: "No majority identifies the faulty GPU, so it keeps serving. GPU {{ $labels.UUID }} of rank {{ $labels.rank }} on {{ $labels.Hostname }} is a candidate."
          runbook_url: "docs/operations.md#audit-inconclusive"

      - alert: NonFiniteLogits
        expr: increase(elastic_non_finite_logits_total{outcome=~"retried|failed"}[10m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: requests had NaN or infinite logits, and no damaged weights were found"
          description: "The outcome was {{ $labels.outcome }}. The model may overflow in its dtype, or a GPU may have transient faults."
          runbook_url: "docs/operations.md#non-finite-logits"

      - alert: IntegrityCheckOverdue
        expr: elastic_integrity_check_age_seconds > 3 * elastic_integrity_period_seconds + 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: a rank's weights are not being checked"
          description: "Corruption on it would go unnoticed. /health has the last check of each rank."
          runbook_url: "docs/operations.md#integrity-check-overdue"

      - alert: IntegritySelfTestFailed
        expr: elastic_rank_info{self_test="failed"} == 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: GPU {{ $labels.UUID }} of rank {{ $labels.rank }} on {{ $labels.Hostname }} serves without integrity checks"
          description: "The checks failed their self-test there, so changed weights would go unnoticed. /health has the integrity_error."
          runbook_url: "docs/operations.md#integrity-self-test-failed"

      - alert: ControlLoopSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(elastic_control_loop_lag_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the control loop is lagging"
          description: "Detection and recovery are delayed by the lag. The node has too few CPU cores for its load."
          runbook_url: "docs/operations.md#control-loop-slow"

      - alert: FrontEndMissing
        # Both metrics come from the front end. With --disable-log-stats, only python_info exists.
        expr: elastic_epoch > 0 unless on (instance) (vllm:num_requests_running or python_info)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no front end"
          description: "The ranks are running, but no process accepts requests. The daemon restarts the front end; the log shows why it exited."
          runbook_url: "docs/operations.md#front-end-missing"

      - alert: SupervisorMissing
        expr: up{job="elastic-daemon"} == 1 unless on (instance) elastic_status
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: the supervisor is not responding"
          description: "A rank loss would not be recovered, and no alert on elastic_ metrics can fire. See the log."
          runbook_url: "docs/operations.md#supervisor-missing"

      - alert: SupervisorReplaced
        expr: time() - elastic_unplanned_restart_timestamp_seconds{cause="supervisor"} < 900
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the supervisor crashed or hung"
          description: "Another has taken over, and no request was lost. The log has supervisor_died."
          runbook_url: "docs/operations.md#supervisor-replaced"

      - alert: QueueGrows
        expr: sum by (instance) (vllm:num_requests_waiting) > 2 * sum by (instance) (vllm:num_requests_running) and sum by (instance) (vllm:num_requests_waiting) > 16
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: more requests are waiting than running"
          description: "Too few ranks for the load, or a rank is slow: compare vllm:inter_token_latency_seconds by engine."
          runbook_url: "docs/operations.md#queue-grows"

      - alert: GatewayDown
        expr: up{job="elastic-gateway"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "gateway {{ $labels.instance }} is not responding"
          description: "Its connections are lost. Clients can reconnect through another gateway."
          runbook_url: "docs/operations.md#gateway-down"

      - alert: GatewayLostRequests
        expr: increase(elastic_gateway_requests_lost_total[10m]) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "gateway {{ $labels.instance }} has lost requests"
          description: "The reason was {{ $labels.reason }}."
          runbook_url: "docs/operations.md#gateway-lost-requests"

      - alert: GatewayWithoutDaemon
        expr: >-
          (up{job="elastic-gateway"} == 1
          unless on (instance) (elastic_gateway_upstream_ready == 1 and elastic_gateway_upstream_weight > 0))
          or on (instance) elastic_gateway_model_daemons == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "gateway {{ $labels.instance }} has no ready daemon with a weight for one of its models"
          description: "Requests go to a daemon with the weight 0 if there is one. Otherwise they wait, and get 503 after the hold timeout."
          runbook_url: "docs/operations.md#gateway-without-daemon"

      - alert: GatewayModelDropped
        expr: elastic_gateway_model_versions == 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "no daemon with a weight serves {{ $labels.model }} any more"
          description: "Its requests get 404."
          runbook_url: "docs/operations.md#gateway-model-dropped"

      - alert: GatewayMixedAdapters
        expr: elastic_gateway_adapter_versions > 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "daemons serve different versions of the adapter {{ $labels.model }}"
          description: "Answers depend on the daemon."
          runbook_url: "docs/operations.md#gateway-mixed-adapters"

      - alert: GatewayMixedWeights
        expr: elastic_gateway_model_versions > 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "daemons serve {{ $labels.model }} with different weights"
          description: "Answers depend on the daemon, and streams cannot move between them."
          runbook_url: "docs/operations.md#gateway-mixed-weights"
