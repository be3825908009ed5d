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
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#daemon-down"

      - alert: Unavailable
        expr: elastic_status{status="unavailable"} == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot serve"
          description: "The remaining ranks cannot hold every expert. /health gives the reason. Requests get 503 after the hold timeout."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#unavailable"

      - alert: RecoveryStuck
        expr: elastic_status{status="recovering"} == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has been recovering for 30 s"
          description: "A recovery takes a fraction of a second. The `doing` field of /health shows what it is waiting for."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#recovery-stuck"

      - alert: StartStuck
        expr: elastic_status{status="starting"} == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has been starting for half an hour"
          description: "The `doing` field of /health shows what it is waiting for."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#start-stuck"

      - alert: Degraded
        expr: elastic_status{status="degraded"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} serves with fewer ranks than its target"
          description: "Lost ranks have not rejoined within 15 minutes: no GPU is usable, or they fail to start. /health gives the reason for each."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#degraded"

      - alert: NoSpareCopies
        expr: elastic_expert_safety < 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the next rank loss needs a disk read, or cannot be survived"
          description: "An expert has only one replica and no host copy."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#no-spare-copies"

      - alert: NoLossSurvivable
        expr: elastic_survivable_losses < 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: one more rank loss stops the service"
          description: "The remaining ranks would have too few slots for all experts."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#no-loss-survivable"

      - alert: RequestsLost
        expr: increase(elastic_requests_lost_total[10m]) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has lost requests"
          description: "Clients saw an error. The requests_lost event gives the reason."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#requests-lost"

      - alert: SlowRecovery
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(elastic_client_gap_seconds_bucket[30m]))) > 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: clients waited more than a second for a token during a recovery"
          description: "elastic_recovery_seconds shows which phase was slow."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#slow-recovery"

      - alert: RecoveringOften
        # A scale-down is a shrink too, and is routine with autoscaling. Its counter is absent with --autoscale off.
        expr: >-
          sum by (instance) (increase(elastic_recovery_seconds_count{kind=~"shrink|regroup",phase="total"}[1h])
          or -increase(elastic_autoscale_scale_downs_total[1h])) > 3
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has recovered more than three times in an hour"
          description: "One rank, GPU or request is usually the cause. See the events rank_excluded and rank_fault."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#recovering-often"

      - alert: WatchdogDown
        expr: elastic_watchdog_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the GPUs or a rank are not monitored"
          description: "A dead process is still detected, but a silent GPU failure is not."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#watchdog-down"

      - alert: GpuExcluded
        # A signal has no series before its first verdict, so increase() misses that one. New series therefore count
        # too, unless Prometheus itself has been scraping for less than ten minutes.
        expr: >-
          increase(elastic_watchdog_verdicts_total{verdict=~"drain|exclude"}[10m]) > 0
          or (elastic_watchdog_verdicts_total{verdict=~"drain|exclude"}
          unless elastic_watchdog_verdicts_total{verdict=~"drain|exclude"} offset 10m)
          and on (job, instance) up offset 10m
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the watchdog has marked a GPU unhealthy"
          description: "Signal {{ $labels.signal }}. The event `verdict` has the evidence."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#gpu-excluded"

      - alert: CorruptionDetected
        expr: increase(elastic_corruptions_total[10m]) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} may have sent wrong answers"
          description: "A rank failed its {{ $labels.cause }}; the action was {{ $labels.action }}. The event corruption_detected has the GPU and the time of the last good check."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#corruption-detected"

      - alert: AuditInconclusive
        expr: increase(elastic_integrity_inconclusive_audits_total[10m]) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: ranks compute different results from the same input"
          description: "No majority identifies the faulty GPU, so it keeps serving. The event audit_inconclusive names the candidates."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#audit-inconclusive"

      - alert: NonFiniteLogits
        expr: increase(elastic_non_finite_logits_total{outcome=~"retried|failed"}[10m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: requests had NaN or infinite logits, and no damaged weights were found"
          description: "The outcome was {{ $labels.outcome }}. The model may overflow in its dtype, or a GPU may have transient faults."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#non-finite-logits"

      - alert: IntegrityCheckOverdue
        expr: elastic_integrity_check_age_seconds > 3 * elastic_integrity_period_seconds + 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: a rank's weights are not being checked"
          description: "Corruption on it would go unnoticed. /health has the last check of each rank."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#integrity-check-overdue"

      - alert: IntegritySelfTestFailed
        expr: elastic_integrity_unchecked_ranks > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} ranks serve without integrity checks"
          description: "The checks failed their self-test there, so changed weights would go unnoticed. /health has each rank's integrity_error."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#integrity-self-test-failed"

      - alert: ControlLoopSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(elastic_control_loop_lag_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the control loop is lagging"
          description: "Detection and recovery are delayed by the lag. The node has too few CPU cores for its load."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#control-loop-slow"

      - alert: FrontEndMissing
        # Both metrics come from the front end. With --disable-log-stats, only python_info exists.
        expr: elastic_epoch > 0 unless on (instance) (vllm:num_requests_running or python_info)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no front end"
          description: "The ranks are running, but no process accepts requests. The daemon restarts the front end; the log shows why it exited."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#front-end-missing"

      - alert: SupervisorMissing
        expr: up{job="elastic-daemon"} == 1 unless on (instance) elastic_status
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: the supervisor is not responding"
          description: "A rank loss would not be recovered, and no alert on elastic_ metrics can fire. See the log."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#supervisor-missing"

      - alert: QueueGrows
        expr: sum by (instance) (vllm:num_requests_waiting) > 2 * sum by (instance) (vllm:num_requests_running) and sum by (instance) (vllm:num_requests_waiting) > 16
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: more requests are waiting than running"
          description: "Too few ranks for the load, or a rank is slow: compare vllm:inter_token_latency_seconds by engine."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#queue-grows"
