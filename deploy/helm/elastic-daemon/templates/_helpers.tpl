{{/*
Every name and selector follows from this, so it must never change for the same values. `kebabcase` varies with Helm's
version.
*/}}
{{- define "elastic-daemon.name" -}}
{{- $name := .Release.Name }}
{{- if include "elastic-daemon.isAlias" . }}
  {{- $whole := print $name "-" .Chart.Name }}
  {{- $words := regexReplaceAll "([a-z0-9])([A-Z])" $whole "${1}-${2}" | lower }}
  {{- $name = regexReplaceAll "[^a-z0-9]+" $words "-" | trimSuffix "-" }}
  {{- if gt (len $name) 53 }}
    {{- $name = print (trunc 44 $name | trimSuffix "-") "-" (sha256sum $whole | trunc 8) }}
  {{- end }}
{{- end }}
{{- .Values.fullnameOverride | default $name }}
{{- end }}

{{/* YAML and --set read a tag of digits as a number. */}}
{{- define "elastic-daemon.imageTag" -}}
{{- $tag := .Values.image.tag | default (printf "%s-%s" .Chart.AppVersion .Values.device) }}
{{- if kindIs "string" $tag }}{{ $tag }}{{ else }}{{ int64 $tag }}{{ end }}
{{- end }}

{{- define "elastic-daemon.image" -}}
{{- $tag := include "elastic-daemon.imageTag" . | trimPrefix "@" -}}
{{ .Values.image.repository }}{{ ternary "@" ":" (regexMatch "^sha(256|512):" $tag) }}{{ $tag }}
{{- end }}

{{/* Of workers and the single pod. Empty for the namespace's default. */}}
{{- define "elastic-daemon.serviceAccountName" -}}
{{- with .Values.serviceAccount }}
{{- .name | default (ternary (include "elastic-daemon.name" $) "" (not (empty (or .create .annotations (include "elastic-daemon.sharesCommit" $))))) }}
{{- end }}
{{- end }}

{{- define "elastic-daemon.url" -}}
http://{{ include "elastic-daemon.name" . }}.{{ .Release.Namespace }}.svc:{{ .Values.service.port }}
{{- end }}

{{/* Not empty if independent pods and their successors must agree on the commit of a model from Hugging Face or S3. */}}
{{- define "elastic-daemon.sharesCommit" -}}
{{- if and (not .Values.gpusPerNode) .Values.model (not (hasPrefix "/" .Values.model)) }}true{{ end }}
{{- end }}

{{/* Not empty if the chart creates that account. */}}
{{- define "elastic-daemon.createsServiceAccount" -}}
{{- with .Values.serviceAccount }}
{{- if or .create (and (not .name) (include "elastic-daemon.serviceAccountName" $)) }}true{{ end }}
{{- end }}
{{- end }}

{{/* Not empty in a parent chart that gives this one an alias, which Helm puts in .Chart.Name. */}}
{{- define "elastic-daemon.isAlias" -}}
{{- if and (ne .Chart.Name "elastic-daemon") (contains "/charts/" .Template.BasePath) }}true{{ end }}
{{- end }}

{{/* Not empty if the alerts cover only what the chart's own ServiceMonitors scrape. */}}
{{- define "elastic-daemon.hasOwnAlerts" -}}
{{- $scope := .Values.prometheusRule.scope | default "auto" }}
{{- if or (eq $scope "own") (and (eq $scope "auto") (include "elastic-daemon.isAlias" .) .Values.serviceMonitor.enabled) }}true{{ end }}
{{- end }}

{{/* Not empty if clients connect through gateways. */}}
{{- define "elastic-daemon.hasGateways" -}}
{{- $enabled := .Values.gateway.enabled }}
{{- if kindIs "string" $enabled }}{{ $enabled = or .Values.gpusPerNode (gt (int .Values.replicas) 1) }}{{ end }}
{{- if $enabled }}true{{ end }}
{{- end }}

{{/* Behind gateways, a single pod keeps only the requests that no other can continue, as after a change of the model. */}}
{{- define "elastic-daemon.shutdownTimeout" -}}
{{- $outlastsStreams := and (not .Values.gpusPerNode) (not (empty (include "elastic-daemon.hasGateways" .))) }}
{{- max .Values.timeouts.shutdown (ternary .Values.timeouts.gateway 0 $outlastsStreams) }}
{{- end }}

{{/* Not empty if the clients' Service cannot be trusted to lead to a daemon, ready or not. */}}
{{- define "elastic-daemon.hasDaemonService" -}}
{{- if or (include "elastic-daemon.hasGateways" .) (not .Values.gpusPerNode) }}true{{ end }}
{{- end }}

{{/* Bypasses the gateways and the readiness probe. */}}
{{- define "elastic-daemon.daemonUrl" -}}
{{- if include "elastic-daemon.hasDaemonService" . -}}
http://{{ include "elastic-daemon.name" . }}-daemon.{{ .Release.Namespace }}.svc:8000
{{- else }}
{{- include "elastic-daemon.url" . }}
{{- end }}
{{- end }}

{{/* Selects all pods of the release, or of one alias in it. */}}
{{- define "elastic-daemon.selector" -}}
app.kubernetes.io/name: elastic-daemon
app.kubernetes.io/instance: {{ include "elastic-daemon.name" . | quote }}
{{- end }}

{{/* Takes (list $ COMPONENT). */}}
{{- define "elastic-daemon.componentSelector" -}}
{{ include "elastic-daemon.selector" (first .) }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name, namespace and labels of an object. Takes (list $ NAME_SUFFIX MORE_LABELS...). */}}
{{- define "elastic-daemon.metadata" -}}
{{- $ := first . }}
{{- $labels := include "elastic-daemon.selector" $ | fromYaml }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" $.Release.Service }}
{{- $chart := print "elastic-daemon-" ($.Chart.Version | replace "+" "_") }}
{{- range concat (slice . 2) (list $.Values.commonLabels (dict "app.kubernetes.io/version" $.Chart.AppVersion "helm.sh/chart" $chart)) }}
  {{- $labels = merge $labels (. | default dict) }}
{{- end -}}
name: {{ print (include "elastic-daemon.name" $) (index . 1) | quote }}
namespace: {{ $.Release.Namespace | quote }}
labels: {{- toYaml $labels | nindent 2 }}
{{- end }}

{{/* The Secret that holds a key. Takes (list $ NAME_IN_VALUES). */}}
{{- define "elastic-daemon.secretName" -}}
{{ get (first .).Values.secrets (last .) | default (print (include "elastic-daemon.name" (first .)) "-keys") }}
{{- end }}

{{/* YAML reads an unquoted `on` or `off` as a boolean. */}}
{{- define "elastic-daemon.autoscaleMode" -}}
{{- $mode := .Values.autoscale.mode }}
{{- if kindIs "bool" $mode }}{{ ternary "on" "off" $mode }}{{ else }}{{ $mode }}{{ end }}
{{- end }}

{{/* What all pods of a group must agree on, as JSON. Lists are hashed because they may hold credentials. */}}
{{- define "elastic-daemon.groupSettings" -}}
{{- $settings := pick .Values "model" "device" "gpus" "gpusPerNode" "tensorParallelSize" "surviveNodes" }}
{{- range $name := list "extraArgs" "env" }}
{{- $_ := set $settings $name (get $.Values $name | default list | toJson | sha256sum | trunc 12) }}
{{- end }}
{{- /* These decide the ranks' expert slots and the initial size. The other autoscale values concern only the head. */}}
{{- $_ := set $settings "autoscale.minGpus" .Values.autoscale.minGpus }}
{{- $_ := set $settings "autoscale.scaler" (ternary "none" "keda or external" (eq .Values.autoscale.scaler "none")) }}
{{- $gateway := print "key: " (.Values.secrets.gatewayKey | default "generated") }}
{{- $_ := set $settings "gateway" (ternary "off" $gateway (empty (include "elastic-daemon.hasGateways" .))) }}
{{- set $settings "secrets.hostsKey" (.Values.secrets.hostsKey | default "") | toJson }}
{{- end }}

{{/*
Not empty if the release is installed but none of its ranks are ready. A rolling update would wait forever then, for
GPUs or for a group that cannot form.
*/}}
{{- define "elastic-daemon.isDown" -}}
{{- $name := include "elastic-daemon.name" . }}
{{- with lookup "apps/v1" "Deployment" .Release.Namespace (print $name "-worker") }}
  {{- if le (int .status.readyReplicas) (int (dig "annotations" "elastic-daemon/spares" 0 .metadata)) }}down{{ end }}
{{- else }}
  {{- with lookup "apps/v1" "Deployment" .Release.Namespace $name }}
    {{- if not .status.readyReplicas }}down{{ end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes (list $ SURGE). With SURGE a new pod is ready before an old one stops; otherwise one pod stops at a time. */}}
{{- define "elastic-daemon.rollout" -}}
{{- $ := first . -}}
# Downloading and loading a large model takes longer than the default of ten minutes.
progressDeadlineSeconds: 7200
strategy:
  {{- if or $.Values.upgrade.acceptOutage (include "elastic-daemon.isDown" $) }}
  type: Recreate
  {{- else }}
  type: RollingUpdate
  rollingUpdate: {maxSurge: {{ ternary 1 0 (last .) }}, maxUnavailable: {{ ternary 0 1 (last .) }}}
  {{- end }}
{{- end }}

{{/* The arguments that a head and the single pod share. */}}
{{- define "elastic-daemon.serveArgs" -}}
- serve
{{- with .Values.model }}
- {{ quote . }}
{{- end }}
- --device={{ .Values.device }}
{{- $autoscale := .Values.autoscale }}
{{- /* A scaler guarantees only the minimum of workers, and a group does not start until it has all its ranks. */}}
- --data-parallel-size={{ div (ternary .Values.gpus $autoscale.minGpus (eq $autoscale.scaler "none")) .Values.tensorParallelSize }}
{{- if ne (include "elastic-daemon.autoscaleMode" .) "off" }}
- --autoscale={{ include "elastic-daemon.autoscaleMode" . }}
- --autoscale-min-ranks={{ div $autoscale.minGpus .Values.tensorParallelSize }}
- --max-ranks={{ div .Values.gpus .Values.tensorParallelSize }}
- --autoscale-down-window={{ int $autoscale.downWindow }}
{{- range $target := list "ttft" "itl" }}
{{- with float64 (get $autoscale $target) }}
- --autoscale-{{ $target }}={{ . }}
{{- end }}
{{- end }}
{{- end }}
{{- if gt (int .Values.tensorParallelSize) 1 }}
- --tensor-parallel-size={{ .Values.tensorParallelSize }}
{{- end }}
- "--host=::"
- --port=8000
- --api-key-file=/etc/elastic-daemon/api-key
- --admin-key-file=/etc/elastic-daemon/admin-key
{{- if include "elastic-daemon.hasGateways" . }}
- --gateway-key=/etc/elastic-daemon/gateway-key
{{- end }}
{{- if include "elastic-daemon.sharesCommit" . }}
- --commit-lease={{ include "elastic-daemon.name" . }}-commit
{{- end }}
- --shutdown-timeout={{ include "elastic-daemon.shutdownTimeout" . }}
- --hold-timeout={{ int .Values.timeouts.hold }}
{{- range .Values.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end }}
