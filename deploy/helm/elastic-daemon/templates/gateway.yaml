{{- if include "elastic-daemon.hasGateways" . }}
{{- $name := include "elastic-daemon.name" . }}
{{- $values := .Values.gateway }}
{{- $selector := include "elastic-daemon.componentSelector" (list . "gateway") | fromYaml }}
{{- /* Services route to a terminating pod for a few seconds, and the gateway stops listening on SIGTERM. */}}
{{- $preStop := 10 }}
{{- /* Connections die with a gateway's node, so it avoids the nodes whose loss it should hide, and other gateways. */}}
{{- $affinity := deepCopy ($values.affinity | default dict) }}
{{- $preferred := "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- $release := dict "matchLabels" (include "elastic-daemon.selector" . | fromYaml) }}
{{- $apart := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $release) }}
{{- $terms := append (dig "podAntiAffinity" $preferred list $affinity) $apart }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "elastic-daemon.metadata" (list . "-gateway") | nindent 2 }}
spec:
  replicas: {{ $values.replicas }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {{- toYaml $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (dict "elastic-daemon/gateway" $name) $selector ($values.podLabels | default dict) | toYaml | nindent 8 }}
      {{- with $values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "elastic-daemon.podBasics" (list . $values) | nindent 6 }}
      terminationGracePeriodSeconds: {{ add $preStop .Values.timeouts.gateway 20 }}
      automountServiceAccountToken: false
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity: {{ mergeOverwrite $affinity (dict "podAntiAffinity" (dict $preferred $terms)) | toJson }}
      tolerations: {{- include "elastic-daemon.tolerations" (list . $values.tolerations) | trim | nindent 8 }}
      containers:
        - name: gateway
          {{- include "elastic-daemon.containerBasics" . | nindent 10 }}
          args:
            - gateway
            - {{ include "elastic-daemon.daemonUrl" . }}
            - --host=0.0.0.0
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
          resources: {{ toJson ($values.resources | default dict) }}
          volumeMounts:
            - {name: keys, mountPath: /etc/elastic-daemon, readOnly: true}
      volumes:
        - {{- include "elastic-daemon.keysVolume" (list . "gatewayKey") | nindent 10 }}
{{- end }}
