{{/* The fields that every pod has, including hooks. Takes (list $ POD_VALUES), such as `head`. */}}
{{- define "elastic-daemon.podBasics" -}}
{{- $ := first . -}}
# A Service named `elastic` would set ELASTIC_PORT.
enableServiceLinks: false
securityContext: {{ toJson $.Values.podSecurityContext }}
{{- with $.Values.image.pullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with (last .).nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "elastic-daemon.containerBasics" -}}
image: {{ include "elastic-daemon.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Takes (list $ MORE_TOLERATIONS). */}}
{{- define "elastic-daemon.tolerations" -}}
{{- $ := first . }}
{{- range list "unreachable" "not-ready" }}
- key: node.kubernetes.io/{{ . }}
  operator: Exists
  effect: NoExecute
  tolerationSeconds: {{ int $.Values.timeouts.nodeLoss }}
{{- end }}
{{- range last . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* A volume of key files. Takes (list $ NAME_IN_VALUES...). The daemon refuses a key that everyone can read. */}}
{{- define "elastic-daemon.keysVolume" -}}
{{- $ := first . -}}
{{- $files := dict "apiKey" "api-key" "adminKey" "admin-key" "hostsKey" "hosts.pem" "gatewayKey" "gateway-key" -}}
name: keys
projected:
  defaultMode: 288  # 0440
  sources:
    {{- range ternary (without (rest .) "gatewayKey") (rest .) (empty (include "elastic-daemon.hasGateways" $)) }}
    - secret:
        name: {{ include "elastic-daemon.secretName" (list $ .) | quote }}
        items: [{key: {{ get $files . }}, path: {{ get $files . }}}]
    {{- end }}
{{- end }}

{{/*
The pod template of a head, a worker or the single pod. Takes a dict of: root, component, values (`head` or `worker`),
labels, args (YAML), keys (names in `secrets`), gpus, ports (by name), probePort, readyFailures, gracePeriod and preStop.
*/}}
{{- define "elastic-daemon.pod" -}}
{{- $ := .root }}
{{- $selector := include "elastic-daemon.componentSelector" (list $ .component) | fromYaml }}
{{- $resources := deepCopy (.values.resources | default dict) }}
{{- $tolerations := .values.tolerations | default list }}
{{- $hasGpus := and .gpus (eq $.Values.device "cuda") }}
{{- if $hasGpus }}
  {{- $resources = mergeOverwrite $resources (dict "limits" (dict $.Values.gpuResource (int .gpus))) }}
  {{- $tolerations = append $tolerations (dict "key" $.Values.gpuResource "operator" "Exists" "effect" "NoSchedule") }}
{{- end }}
{{- $affinity := deepCopy (.values.affinity | default dict) }}
{{- if or $.Values.gpusPerNode (gt (int $.Values.replicas) 1) }}
  {{- /* Two pods on one node would be lost together, and agents are named after their node. */}}
  {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
  {{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" $selector) }}
  {{- $terms := append (dig "podAntiAffinity" $required list $affinity) $apart }}
  {{- $affinity = mergeOverwrite $affinity (dict "podAntiAffinity" (dict $required $terms)) }}
{{- end -}}
metadata:
  labels: {{- merge dict $selector (.labels | default dict) (.values.podLabels | default dict) | toYaml | nindent 4 }}
  annotations:
    # Workers get most settings from the head, so nothing else would restart them for a new model.
    checksum/group: {{ include "elastic-daemon.groupSettings" $ | sha256sum | quote }}
    {{- with .values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "elastic-daemon.podBasics" (list $ .values) | nindent 2 }}
  terminationGracePeriodSeconds: {{ .gracePeriod }}
  {{- if eq .component "head" }}
  serviceAccountName: {{ include "elastic-daemon.name" $ }}-head
  {{- else }}
  automountServiceAccountToken: false
  {{- end }}
  {{- with $.Values.priorityClassName }}
  priorityClassName: {{ quote . }}
  {{- end }}
  {{- with .values.runtimeClassName }}
  runtimeClassName: {{ quote . }}
  {{- end }}
  {{- with $affinity }}
  affinity: {{- toYaml . | nindent 4 }}
  {{- end }}
  tolerations: {{- include "elastic-daemon.tolerations" (list $ $tolerations) | trim | nindent 4 }}
  containers:
    - name: {{ .component }}
      {{- include "elastic-daemon.containerBasics" $ | nindent 6 }}
      args:
        {{- .args | nindent 8 }}
        - --runtime-dir=/run/elastic/daemon
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: HOME, value: /home/elastic}
        - {name: HF_HOME, value: /models/huggingface}
        # For commands in `kubectl exec`.
        - {name: RUNTIME_DIRECTORY, value: /run/elastic/daemon}
        {{- if not $hasGpus }}
        # Without this, NVIDIA's runtime gives a CUDA image all GPUs of the node.
        - {name: NVIDIA_VISIBLE_DEVICES, value: void}
        {{- end }}
        {{- with $.Values.secrets.huggingFaceToken }}
        - {name: HF_TOKEN, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: token}}}
        {{- end }}
        {{- range concat ($.Values.env | default list) (.values.env | default list) }}
        - {{ toJson . }}
        {{- end }}
      ports:
        {{- range $name, $port := .ports }}
        - {name: {{ $name }}, containerPort: {{ $port }}}
        {{- end }}
      # /livez does not wait for the model, but reading the code from a cold disk can take minutes.
      startupProbe:
        httpGet: {path: /livez, port: {{ .probePort }}}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 300
      # The daemon replaces its own hung processes, and a restart costs far more, so allow it a minute.
      livenessProbe:
        httpGet: {path: /livez, port: {{ .probePort }}}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      readinessProbe:
        httpGet: {path: /readyz, port: {{ .probePort }}}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: {{ .readyFailures }}
      {{- with .preStop }}
      lifecycle:
        preStop:
          exec: {command: [sleep, {{ quote . }}]}
      {{- end }}
      resources: {{ toJson $resources }}
      volumeMounts:
        - {name: keys, mountPath: /etc/elastic-daemon, readOnly: true}
        - {name: models, mountPath: /models}
        - {name: shm, mountPath: /dev/shm}
        - {name: run, mountPath: /run/elastic}
        - {name: tmp, mountPath: /tmp}
        - {name: home, mountPath: /home/elastic}
        {{- range $.Values.extraVolumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - {{- include "elastic-daemon.keysVolume" (prepend .keys $) | nindent 6 }}
    - {{ merge (dict "name" "models") ($.Values.modelCache | default (dict "emptyDir" dict)) | toJson }}
    - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ $.Values.shmSize }}}}
    # Heartbeats, expert copies and, if it is larger than /dev/shm, the KV pool. They stay within the memory limit.
    - {name: run, emptyDir: {medium: Memory}}
    - {name: tmp, emptyDir: {}}
    - {name: home, emptyDir: {}}
    {{- range $.Values.extraVolumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{/* The start of the spec of a hook's pod, up to its container's command. Takes (list $ SCRIPT). */}}
{{- define "elastic-daemon.scriptPod" -}}
{{- $ := first . -}}
{{- $values := ternary $.Values.head $.Values.worker (gt (int $.Values.gpusPerNode) 0) -}}
{{ include "elastic-daemon.podBasics" (list $ $values) }}
restartPolicy: Never
automountServiceAccountToken: false
tolerations:
  - {key: {{ $.Values.gpuResource }}, operator: Exists, effect: NoSchedule}
  {{- range $values.tolerations }}
  - {{ toJson . }}
  {{- end }}
containers:
  - name: check
    {{- include "elastic-daemon.containerBasics" $ | nindent 4 }}
    resources:
      requests: {cpu: 50m, memory: 128Mi}
      limits: {memory: 1Gi}
    command:
      - python
      - -c
      - |
        {{- $.Files.Get (last .) | trim | nindent 8 }}
{{- end }}
