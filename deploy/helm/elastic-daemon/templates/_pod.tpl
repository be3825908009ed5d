{{/* The fields that every pod has, including hooks. */}}
{{- define "elastic-daemon.podBasics" -}}
{{- $context := .Values.podSecurityContext | default dict }}
{{- if .Capabilities.APIVersions.Has "security.openshift.io/v1" }}
  {{- /* OpenShift assigns these from the namespace's range, and rejects the image's. */}}
  {{- range list "runAsUser" "runAsGroup" "fsGroup" }}
    {{- if eq (int (get $context .)) 65532 }}{{ $context = omit $context . }}{{ end }}
  {{- end }}
{{- end -}}
# A Service named `elastic` would set ELASTIC_PORT.
enableServiceLinks: false
securityContext: {{ toJson $context }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{ toJson (uniq .) }}
{{- end }}
{{- end }}

{{- define "elastic-daemon.containerBasics" -}}
image: {{ include "elastic-daemon.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext: {{ toJson .Values.securityContext }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "elastic-daemon.nodeLossTolerations" -}}
{{- range list "unreachable" "not-ready" }}
- key: node.kubernetes.io/{{ . }}
  operator: Exists
  effect: NoExecute
  tolerationSeconds: {{ int $.Values.timeouts.nodeLoss }}
{{- end }}
{{- end }}

{{/* Home holds the state and the compile caches. It is on the model volume if that outlives a pod and can be written. */}}
{{- define "elastic-daemon.home" -}}
{{- $volume := pick (.Values.modelCache | default dict) "persistentVolumeClaim" "nfs" "hostPath" | values | first }}
{{- if and $volume (not $volume.readOnly) -}}
/models/.elastic-daemon/{{ .Release.Namespace }}/{{ include "elastic-daemon.name" . }}
{{- else -}}
/home/elastic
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
{{- $pod := include "elastic-daemon.ownPod" . | fromYaml }}
{{- with $pod.Error }}{{ fail . }}{{ end }}
{{- $shared := dict "env" $.Values.env "envFrom" $.Values.envFrom "volumeMounts" $.Values.extraVolumeMounts }}
{{- include "elastic-daemon.merge" (list (first $pod.spec.containers) $shared) }}
{{- include "elastic-daemon.merge" (list $pod.spec (dict "volumes" $.Values.extraVolumes)) }}
{{- include "elastic-daemon.customizePod" (list $ (toYaml $pod) .values) }}
{{- end }}

{{- define "elastic-daemon.ownPod" -}}
{{- $ := .root }}
{{- $selector := include "elastic-daemon.componentSelector" (list $ .component) | fromYaml }}
{{- $resources := deepCopy (.values.resources | default dict) }}
{{- $hasGpus := and .gpus (eq $.Values.device "cuda") }}
{{- if $hasGpus }}
  {{- $resources = mergeOverwrite $resources (dict "limits" (dict $.Values.gpuResource (int .gpus))) }}
{{- end -}}
metadata:
  labels: {{ merge dict $selector (.labels | default dict) | toJson }}
  annotations:
    # Workers get most settings from the head, so nothing else would restart them for a new model.
    checksum/group: {{ include "elastic-daemon.groupSettings" $ | sha256sum | quote }}
spec:
  {{- include "elastic-daemon.podBasics" $ | nindent 2 }}
  terminationGracePeriodSeconds: {{ .gracePeriod }}
  {{- if eq .component "head" }}
  serviceAccountName: {{ include "elastic-daemon.name" $ }}-head
  {{- else }}
  automountServiceAccountToken: {{ not (empty (include "elastic-daemon.sharesCommit" $)) }}
  {{- with include "elastic-daemon.serviceAccountName" $ }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  {{- end }}
  {{- if or $.Values.gpusPerNode (gt (int $.Values.replicas) 1) }}
  # Two pods on one node would be lost together, and agents are named after their node.
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ toJson $selector }}}}
  {{- end }}
  tolerations:
    {{- include "elastic-daemon.nodeLossTolerations" $ | trim | nindent 4 }}
    {{- if $hasGpus }}
    - {key: {{ quote $.Values.gpuResource }}, operator: Exists, effect: NoSchedule}
    {{- end }}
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
        - {name: HOME, value: {{ include "elastic-daemon.home" $ | quote }}}
        - {name: HF_HOME, value: /models/huggingface}
        {{- if ne .component "worker" }}
        # Not a flag, so that one in extraArgs or a variable in env takes precedence.
        - {name: ELASTIC_START_TIMEOUT, value: {{ int $.Values.timeouts.start | quote }}}
        {{- end }}
        # For commands in `kubectl exec`.
        - {name: RUNTIME_DIRECTORY, value: /run/elastic/daemon}
        {{- if not $hasGpus }}
        # Without this, NVIDIA's runtime gives a CUDA image all GPUs of the node.
        - {name: NVIDIA_VISIBLE_DEVICES, value: void}
        {{- end }}
        {{- with $.Values.secrets.huggingFaceToken }}
        - {name: HF_TOKEN, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: token}}}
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
  volumes:
    - {{- include "elastic-daemon.keysVolume" (prepend .keys $) | nindent 6 }}
    - {{ merge (dict "name" "models") ($.Values.modelCache | default (dict "emptyDir" dict)) | toJson }}
    - {name: shm, emptyDir: {medium: Memory, sizeLimit: {{ toJson $.Values.shmSize }}}}
    # Heartbeats, expert copies and, if it is larger than /dev/shm, the KV pool. They stay within the memory limit.
    - {name: run, emptyDir: {medium: Memory}}
    - {name: tmp, emptyDir: {}}
    - {name: home, emptyDir: {}}
{{- end }}

{{/*
The pod template of a hook. Takes (list $ COMPONENT SCRIPT MORE), where MORE has its `container` and `spec` as YAML.

It has the metadata and placement of the heads or the single pod. Affinity to other pods would leave it pending, and
sidecars would keep it from finishing.
*/}}
{{- define "elastic-daemon.scriptPod" -}}
{{- $ := first . }}
{{- $like := ternary $.Values.head $.Values.worker (gt (int $.Values.gpusPerNode) 0) }}
{{- $values := pick $like "nodeSelector" "tolerations" "runtimeClassName" "podLabels" "podAnnotations" }}
{{- $spec := pick ($like.podSpec | default dict) "nodeSelector" "tolerations" "runtimeClassName" "schedulerName" "priorityClassName" "securityContext" "imagePullSecrets" "dnsConfig" "hostAliases" | deepCopy }}
{{- range list $like.affinity ($like.podSpec).affinity }}
  {{- include "elastic-daemon.merge" (list $spec (dict "affinity" (pick (. | default dict) "nodeAffinity"))) }}
{{- end }}
{{- $more := last . | fromYaml }}
{{- include "elastic-daemon.merge" (list $spec $more.spec) }}
{{- $values = merge (dict "podSpec" $spec "container" $more.container) $values }}
{{- include "elastic-daemon.customizePod" (list $ (include "elastic-daemon.ownScriptPod" .) $values) }}
{{- end }}

{{- define "elastic-daemon.ownScriptPod" -}}
{{- $ := first . -}}
metadata:
  labels: {{- include "elastic-daemon.componentSelector" (list $ (index . 1)) | nindent 4 }}
spec:
  {{- include "elastic-daemon.podBasics" $ | nindent 2 }}
  restartPolicy: Never
  automountServiceAccountToken: false
  tolerations:
    - {key: {{ quote $.Values.gpuResource }}, operator: Exists, effect: NoSchedule}
  containers:
    - name: check
      {{- include "elastic-daemon.containerBasics" $ | nindent 6 }}
      resources:
        requests: {cpu: 50m, memory: 128Mi}
        limits: {memory: 1Gi}
      command: [python, -c, {{ $.Files.Get (index . 2) | toJson }}]
      env:
        - {name: NVIDIA_VISIBLE_DEVICES, value: void}
{{- end }}
