{{- $name := include "elastic-daemon.name" . -}}
{{- $hasGateways := include "elastic-daemon.hasGateways" . -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "elastic-daemon.metadata" (list . "" (dict "app.kubernetes.io/component" "clients")) | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if and .Values.gpusPerNode (not $hasGateways) }}
  # The heads move this label, so it decides alone, even while the pod terminates.
  publishNotReadyAddresses: true
  {{- end }}
  selector:
    elastic-daemon/{{ if $hasGateways }}gateway{{ else }}clients{{ end }}: {{ quote $name }}
  ports:
    - {name: http, port: {{ .Values.service.port }}, targetPort: http}
{{- if .Values.gpusPerNode }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "elastic-daemon.metadata" (list . "-agents") | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    elastic-daemon/leader: {{ quote $name }}
  ports:
    - {name: agents, port: 7700, targetPort: agents}
    - {name: health, port: 8001, targetPort: health}
{{- end }}
{{- if include "elastic-daemon.hasDaemonService" . }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "elastic-daemon.metadata" (list . "-daemon" (dict "app.kubernetes.io/component" "daemon")) | nindent 2 }}
spec:
  {{- if not .Values.gpusPerNode }}
  # Gateways choose among the pods. The leader needs a fixed address instead, because DNS would find it too late.
  clusterIP: None
  {{- end }}
  # Gateways poll for readiness themselves, and the upgrade hook must find a pod that is only overloaded.
  publishNotReadyAddresses: true
  selector:
    elastic-daemon/clients: {{ quote $name }}
  ports:
    - {name: http, port: 8000, targetPort: http}
{{- end }}
