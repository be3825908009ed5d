{{- define "elastic-daemon.gatewayPod" -}}
{{- $values := .Values.gateway }}
{{- /* Services route to a terminating pod for a few seconds, and the gateway stops listening on SIGTERM. */}}
{{- $preStop := 10 }}
{{- /* A pod above its request is the first to be evicted, so it requests all that its workers may use. */}}
{{- $resources := deepCopy ($values.resources | default dict) }}
{{- if not ($resources.requests).memory }}
  {{- $flags := join " " ($values.extraArgs | default list) }}
  {{- $workers := regexFind `\d+` (regexFind `--workers[= ]\d+` $flags) | default "1" }}
  {{- $bytes := regexFind `\d+` (regexFind `--max-memory[= ]\d+` $flags) | default "1073741824" }}
  {{- $memory := ($resources.limits).memory | default (toString (mul $workers $bytes)) }}
  {{- $_ := set $resources "requests" (set ($resources.requests | default dict) "memory" $memory) }}
{{- end -}}
metadata:
  labels:
    {{- include "elastic-daemon.componentSelector" (list . "gateway") | nindent 4 }}
    elastic-daemon/gateway: {{ include "elastic-daemon.name" . | quote }}
spec:
  {{- include "elastic-daemon.podBasics" . | nindent 2 }}
  terminationGracePeriodSeconds: {{ add $preStop .Values.timeouts.gateway 20 }}
  automountServiceAccountToken: false
  # Connections die with a gateway's node, so it avoids the nodes whose loss it should hide, and other gateways.
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{- include "elastic-daemon.selector" . | nindent 16 }}
  tolerations: {{- include "elastic-daemon.nodeLossTolerations" . | trim | nindent 4 }}
  containers:
    - name: gateway
      {{- include "elastic-daemon.containerBasics" . | nindent 6 }}
      args:
        - gateway
        - {{ include "elastic-daemon.daemonUrl" . }}
        - "--host=::"
        - --port=8000
        - --gateway-key=/etc/elastic-daemon/gateway-key
        - --hold-timeout={{ int .Values.timeouts.hold }}
        - --shutdown-timeout={{ int .Values.timeouts.gateway }}
        {{- range $values.extraArgs }}
        - {{ quote . }}
        {{- end }}
      env:
        - {name: NVIDIA_VISIBLE_DEVICES, value: void}
      ports:
        - {name: http, containerPort: 8000}
      startupProbe:
        httpGet: {path: /livez, port: http}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 150
      livenessProbe:
        httpGet: {path: /livez, port: http}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      # Not /readyz: a gateway must stay in the Service to hold requests while no daemon is ready.
      readinessProbe:
        httpGet: {path: /livez, port: http}
        periodSeconds: 2
        timeoutSeconds: 5
      lifecycle:
        preStop:
          exec: {command: [sleep, {{ quote $preStop }}]}
      resources: {{ toJson $resources }}
      volumeMounts:
        - {name: keys, mountPath: /etc/elastic-daemon, readOnly: true}
  volumes:
    - {{- include "elastic-daemon.keysVolume" (list . "gatewayKey") | nindent 6 }}
{{- end }}

{{- if include "elastic-daemon.hasGateways" . }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "elastic-daemon.metadata" (list . "-gateway") | nindent 2 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- include "elastic-daemon.componentSelector" (list . "gateway") | nindent 6 }}
  template:
    {{- include "elastic-daemon.customizePod" (list . (include "elastic-daemon.gatewayPod" .) .Values.gateway) | nindent 4 }}
{{- end }}
