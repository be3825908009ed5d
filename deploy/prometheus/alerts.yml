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
          summary: "{{ $labels.instance }} does not answer"
          description: "Nothing is served there, or nothing says so. /metrics answers even while the front end is down."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#daemon-down"

      - alert: Unavailable
        expr: elastic_status{status="unavailable"} == 1
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} serves nothing"
          description: "The ranks left cannot hold every expert. /health says why; requests get 503 when the hold timeout is over."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#unavailable"

      - alert: RecoveryStuck
        expr: elastic_status{status="recovering"} == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has been recovering for 30 s"
          description: "A recovery takes a fraction of a second. /health says in `doing` what it waits for."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#recovery-stuck"

      - alert: StartStuck
        expr: elastic_status{status="starting"} == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has been starting for half an hour"
          description: "/health says in `doing` what it waits for."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#start-stuck"

      - alert: Degraded
        expr: elastic_status{status="degraded"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} serves with fewer ranks than wanted"
          description: "Lost ranks have not come back within 15 minutes: no usable GPU, or their starts fail. /health gives the reason of each."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#degraded"

      - alert: NoSpareCopies
        expr: elastic_expert_safety < 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the next loss of a rank needs a disk read, or is not survived"
          description: "Some expert is in the memory of one rank only, and in no host copy."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#no-spare-copies"

      - alert: NoLossSurvivable
        expr: elastic_survivable_losses < 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: one more lost rank ends the service"
          description: "The ranks that would be left have too few slots for every expert."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#no-loss-survivable"

      - alert: RequestsLost
        expr: increase(elastic_requests_lost_total[10m]) > 0
        for: 0m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has lost requests"
          description: "Clients saw an error. The event requests_lost says why."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#requests-lost"

      - alert: SlowRecovery
        expr: histogram_quantile(0.9, sum by (instance, le) (rate(elastic_client_gap_seconds_bucket[30m]))) > 1
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: clients waited more than a second for a token during a recovery"
          description: "elastic_recovery_seconds says which phase took the time."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#slow-recovery"

      - alert: RecoveringOften
        expr: sum by (instance) (increase(elastic_recovery_seconds_count{kind=~"shrink|regroup",phase="total"}[1h])) > 3
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has recovered more than three times in an hour"
          description: "The same rank, GPU or request is behind it more often than not. See the events rank_excluded and rank_fault."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#recovering-often"

      - alert: WatchdogDown
        expr: elastic_watchdog_up == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the GPUs or a rank are not watched"
          description: "A dead process is still seen; a GPU that fails in silence is not."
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
          summary: "{{ $labels.instance }}: the watchdog has judged a GPU unfit"
          description: "Signal {{ $labels.signal }}. The event `verdict` has the evidence."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#gpu-excluded"

      - alert: ControlLoopSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(elastic_control_loop_lag_seconds_bucket[5m]))) > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: the control loop turns late"
          description: "Losses are seen and repaired later by as much. The machine has too few cores for what runs on it."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#control-loop-slow"

      - alert: FrontEndMissing
        # Both metrics come from the front end. With --disable-log-stats, only python_info exists.
        expr: elastic_epoch > 0 unless on (instance) (vllm:num_requests_running or python_info)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no front end"
          description: "Its ranks live, but nobody accepts requests. The daemon starts another; the log says why it ended."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#front-end-missing"

      - alert: SupervisorMissing
        expr: up{job="elastic-daemon"} == 1 unless on (instance) elastic_status
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }}: its supervisor does not answer"
          description: "The next loss is not repaired, and no alert that reads elastic_ metrics can fire. The log says why."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#supervisor-missing"

      - alert: QueueGrows
        expr: sum by (instance) (vllm:num_requests_waiting) > 2 * sum by (instance) (vllm:num_requests_running) and sum by (instance) (vllm:num_requests_waiting) > 16
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }}: more requests wait than are computed"
          description: "Too few ranks for the load, or a rank is slow: compare vllm:inter_token_latency_seconds by engine."
          runbook_url: "https://github.com/elastic-ep-daemon/elastic-ep-daemon/blob/main/docs/operations.md#queue-grows"
