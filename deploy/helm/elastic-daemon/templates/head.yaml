{{- define "elastic-daemon.headArgs" -}}
{{- $name := include "elastic-daemon.name" . -}}
{{ include "elastic-daemon.serveArgs" . }}
- --local-ranks=0
- --ranks-per-host={{ div .Values.gpusPerNode .Values.tensorParallelSize }}
- --survive-hosts={{ .Values.surviveNodes }}
- --hosts-listen=$(POD_IP):7700
- --hosts-key=/etc/elastic-daemon/hosts.pem
- --health-port=8001
- --head-timeout={{ int .Values.timeouts.head }}
- --leader-lease={{ $name }}
- --evict-workers=app.kubernetes.io/name=elastic-daemon,app.kubernetes.io/instance={{ $name }},app.kubernetes.io/component=worker
{{- end }}

{{- if .Values.gpusPerNode }}
{{- /* A stopping leader moves the clients' label, finishes its requests, and releases the Lease. */}}
{{- $handover := add 10 .Values.timeouts.shutdown }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "elastic-daemon.metadata" (list . "-head") | nindent 2 }}
spec:
  replicas: {{ .Values.head.replicas }}
  {{- include "elastic-daemon.rollout" (list . (eq (int .Values.head.replicas) 1)) | nindent 2 }}
  # A rollout does not wait for a terminating pod, and must not stop the head to which that one is handing over.
  minReadySeconds: {{ $handover }}
  selector:
    matchLabels: {{- include "elastic-daemon.componentSelector" (list . "head") | nindent 6 }}
  template:
    {{- include "elastic-daemon.pod" (dict
      "root" . "component" "head" "values" .Values.head
      "labels" (dict "elastic-daemon/lease" (include "elastic-daemon.name" .))
      "args" (include "elastic-daemon.headArgs" .) "keys" (list "apiKey" "adminKey" "hostsKey" "gatewayKey")
      "ports" (dict "http" 8000 "health" 8001 "agents" 7700) "probePort" "health" "readyFailures" 2
      "gracePeriod" (add $handover 20)
    ) | nindent 4 }}
{{- end }}
