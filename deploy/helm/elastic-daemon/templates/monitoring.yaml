{{- $instance := print .Release.Namespace "/" (include "elastic-daemon.name" .) }}
{{- $hasGateways := not (empty (include "elastic-daemon.hasGateways" .)) }}
{{- $several := gt (int .Values.replicas) 1 }}
{{- if .Values.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "elastic-daemon.metadata" (list . "" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "elastic-daemon.componentSelector" (list . (ternary "daemon" "clients" $hasGateways)) | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      # The alerts match this job, and group by an instance that should not change with the pod.
      relabelings:
        - {action: replace, targetLabel: job, replacement: elastic-daemon}
        {{- if $several }}
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance, replacement: "{{ $instance }}/$1"}
        {{- else }}
        - {action: replace, targetLabel: instance, replacement: {{ quote $instance }}}
        {{- end }}
{{- if $hasGateways }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "elastic-daemon.metadata" (list . "-gateway" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "elastic-daemon.componentSelector" (list . "clients") | nindent 6 }}
  endpoints:
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: elastic-gateway}
{{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "elastic-daemon.metadata" (list . "" .Values.prometheusRule.labels) | nindent 2 }}
spec:
  {{- $groups := (.Files.Get "files/alerts.yml" | fromYaml).groups }}
  {{- range $groups }}
    {{- range .rules }}
      {{- $_ := set .annotations "runbook_url" (replace "docs/operations.md" ($.Values.prometheusRule.runbookUrl | default "docs/operations.md") .annotations.runbook_url) }}
    {{- end }}
  {{- end }}
  {{- if include "elastic-daemon.hasOwnAlerts" . }}
    {{- /* The Prometheus Operator gives these two labels to every target of a ServiceMonitor. */}}
    {{- $own := printf `namespace="%s",service=~"%s%s"` .Release.Namespace (include "elastic-daemon.name" .) (ternary "(-daemon)?" "" $hasGateways) }}
    {{- $metric := `\b(up|elastic_\w+|vllm:\w+|http_requests_total|python_info)\b` }}
    {{- range $groups }}
      {{- range .rules }}
        {{- $_ := set . "expr" (regexReplaceAll $metric .expr (print "${1}{" $own "}") | replace "}{" ",") }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if .Values.serviceMonitor.enabled }}
    {{- /* Without a leader or a pod there is no target, and so no `up` that could be 0. */}}
    {{- range (first $groups).rules }}
      {{- if eq .alert "DaemonDown" }}
        {{- $match := printf (ternary `=~"%s/.+"` `="%s"` $several) $instance }}
        {{- $_ := set . "expr" (printf `%s or absent(up{job="elastic-daemon",instance%s})` .expr $match) }}
      {{- end }}
    {{- end }}
  {{- end }}
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
