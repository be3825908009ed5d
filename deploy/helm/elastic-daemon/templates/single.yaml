{{- if not .Values.gpusPerNode }}
{{- /* A Service routes to a terminating pod for a few seconds, and the daemon refuses from SIGTERM on. Gateways retry. */}}
{{- $preStop := ternary 10 0 (empty (include "elastic-daemon.hasGateways" .)) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "elastic-daemon.metadata" (list . "") | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  {{- include "elastic-daemon.rollout" (list . (eq (int .Values.replicas) 1)) | nindent 2 }}
  selector:
    matchLabels: {{- include "elastic-daemon.componentSelector" (list . "daemon") | nindent 6 }}
  template:
    {{- /* With no other pod to route to, this one stays in the Service through 30 s of not being ready. */}}
    {{- include "elastic-daemon.pod" (dict
      "root" . "component" "daemon" "values" .Values.worker "gpus" .Values.gpus
      "labels" (dict "elastic-daemon/clients" (include "elastic-daemon.name" .))
      "args" (include "elastic-daemon.serveArgs" .) "keys" (list "apiKey" "adminKey" "gatewayKey")
      "ports" (dict "http" 8000) "probePort" "http" "readyFailures" 15
      "preStop" $preStop "gracePeriod" (add $preStop (include "elastic-daemon.shutdownTimeout" .) 20)
    ) | nindent 4 }}
{{- end }}
