{{- if .Values.podDisruptionBudget.enabled }}
{{- $components := ternary (list "head" "worker") (list "daemon") (gt (int .Values.gpusPerNode) 0) }}
{{- if include "elastic-daemon.hasGateways" . }}
  {{- $components = append $components "gateway" }}
{{- end }}
{{- range $component := $components }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "elastic-daemon.metadata" (list $ (print "-" $component)) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "elastic-daemon.componentSelector" (list $ $component) | nindent 6 }}
  {{- if and (eq $component "worker") (ne $.Values.autoscale.scaler "none") }}
  # maxUnavailable counts from the Deployment's size, so a worker that waits for a node would use up the budget.
  minAvailable: {{ sub (add (div $.Values.autoscale.minGpus $.Values.gpusPerNode) $.Values.worker.spares) 1 }}
  {{- else }}
  # Evicting the single pod is an outage; `kubectl rollout restart` moves it off a cordoned node without one.
  maxUnavailable: {{ ternary 0 1 (and (eq $component "daemon") (eq (int $.Values.replicas) 1)) }}
  {{- end }}
  # After a head failover all workers are briefly unready, and must not all become evictable.
  unhealthyPodEvictionPolicy: {{ ternary "IfHealthyBudget" "AlwaysAllow" (eq $component "worker") }}
{{- end }}
{{- end }}
