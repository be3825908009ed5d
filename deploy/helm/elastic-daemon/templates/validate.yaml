{{- /* The checks that values.schema.json cannot express, or not with a clear message. This file renders nothing. */}}
{{- $name := include "elastic-daemon.name" . }}
{{- $gpus := int .Values.gpus }}
{{- $perNode := int .Values.gpusPerNode }}
{{- $tp := int .Values.tensorParallelSize }}
{{- $survive := int .Values.surviveNodes }}
{{- $timeouts := .Values.timeouts }}
{{- $errors := list }}

{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,51}[a-z0-9])?$" $name) }}
  {{- $errors = append $errors (printf "fullnameOverride: %q cannot name a Service; use a letter, then at most 52 lowercase letters, digits and dashes" $name) }}
{{- end }}
{{- if not .Values.image.repository }}
  {{- $errors = append $errors "image.repository: required; build and push the image as in docs/kubernetes.md" }}
{{- else if regexMatch ":[^/]*$" .Values.image.repository }}
  {{- $errors = append $errors "image.repository: put the tag, or TAG@DIGEST, in image.tag" }}
{{- end }}
{{- $digest := "(sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})" }}
{{- if not (regexMatch (printf `^(\w[\w.-]{0,127}(@%s)?|@?%s)$` $digest $digest) (include "elastic-daemon.imageTag" .)) }}
  {{- $errors = append $errors "image.tag: expected a tag, a digest such as sha256:…, or TAG@DIGEST" }}
{{- end }}
{{- if and .Values.httpRoute.enabled (not .Values.httpRoute.parentRefs) }}
  {{- $errors = append $errors "httpRoute.parentRefs: required; name the Gateway, such as [{name: public}]" }}
{{- end }}
{{- if and .Values.serviceAccount.name .Values.serviceAccount.annotations (not .Values.serviceAccount.create) (not $perNode) }}
  {{- $errors = append $errors "serviceAccount.annotations: an existing account is not changed; set serviceAccount.create=true, or annotate it yourself" }}
{{- end }}
{{- if and .Values.prometheusRule.enabled (include "elastic-daemon.hasOwnAlerts" .) (not .Values.serviceMonitor.enabled) }}
  {{- $errors = append $errors "prometheusRule.scope: alerts for one model need serviceMonitor.enabled; if you scrape in another way, enable them in one alias, with the scope all" }}
{{- end }}
{{- if and (not .Values.model) (eq .Values.device "cuda") }}
  {{- $errors = append $errors "model: required; give a Hugging Face id, an s3:// URL or a directory, or set device=cpu to try the bundled model" }}
{{- end }}

{{- if not $gpus }}
  {{- $errors = append $errors "gpus: required; the number of GPUs that serve (simulated ones with device=cpu)" }}
{{- else if mod ($perNode | default $gpus) $tp }}
  {{- $errors = append $errors (printf "tensorParallelSize: %d does not divide a pod's %d GPUs, and a rank cannot span pods" $tp ($perNode | default $gpus)) }}
{{- else if not $perNode }}
  {{- if or .Values.worker.spares .Values.worker.extraArgs .Values.head.env (ne $survive 1) }}
    {{- $errors = append $errors "gpusPerNode: required for worker.spares, worker.extraArgs, head.env and surviveNodes; without it there is only one pod" }}
  {{- end }}
{{- else if mod $gpus $perNode }}
  {{- $errors = append $errors (printf "gpusPerNode: %d does not divide gpus (%d), and all workers have the same size" $perNode $gpus) }}
{{- else if le (div $gpus $perNode) $survive }}
  {{- $errors = append $errors (printf "surviveNodes: losing %d of %d worker nodes leaves none; set gpus to at least %d, or unset gpusPerNode to run one pod" $survive (div $gpus $perNode) (mul (add1 $survive) $perNode)) }}
{{- end }}

{{- $hasGateways := include "elastic-daemon.hasGateways" . }}
{{- if and (gt (int .Values.replicas) 1) (or $perNode (not $hasGateways)) }}
  {{- $errors = append $errors "replicas: several single pods need gateways, and no gpusPerNode; for more heads, set head.replicas" }}
{{- end }}
{{- with .Values.secrets }}
  {{- if and $hasGateways .apiKey .adminKey (or .hostsKey (not $perNode)) (not .gatewayKey) }}
    {{- $errors = append $errors "secrets.gatewayKey: required with existing Secrets for all other keys, because tools that only render the chart would replace a generated one at each sync" }}
  {{- end }}
{{- end }}

{{- $autoscale := .Values.autoscale }}
{{- $mode := include "elastic-daemon.autoscaleMode" . }}
{{- $minGpus := int $autoscale.minGpus }}
{{- $step := $perNode | default $tp }}
{{- $least := ternary (mul (add1 $survive) $perNode) (mul 2 $tp) (gt $perNode 0) }}
{{- if eq $mode "off" }}
  {{- if or $minGpus (float64 $autoscale.ttft) (float64 $autoscale.itl) }}
    {{- $errors = append $errors "autoscale.mode: is off, so minGpus, ttft and itl would have no effect; set it to on or advise, or unset them" }}
  {{- end }}
{{- else if le $gpus $least }}
  {{- $errors = append $errors (printf "autoscale.mode: %d GPUs are needed to survive a loss, so there is nothing to scale; set gpus to at least %d" $least (add $least $step)) }}
{{- else if or (lt $minGpus $least) (ge $minGpus $gpus) (mod $minGpus $step) }}
  {{- $errors = append $errors (printf "autoscale.minGpus: must be a multiple of %d from %d (to survive a loss) to %d (less than gpus), not %d" $step $least (sub $gpus $step) $minGpus) }}
{{- end }}
{{- if and (ne $autoscale.scaler "none") (or (ne $mode "on") (not $perNode)) }}
  {{- $errors = append $errors "autoscale.scaler: needs autoscale.mode=on and gpusPerNode, because it removes the workers that the group has left" }}
{{- end }}

{{- if $perNode }}
  {{- if and .Values.admissionPolicy.enabled (semverCompare "<1.30.0-0" .Capabilities.KubeVersion.Version) }}
    {{- $errors = append $errors "admissionPolicy.enabled: needs Kubernetes 1.30; on an older one, set it to false and give the release a namespace of its own" }}
  {{- end }}
  {{- if and (not $hasGateways) (lt (int $timeouts.hold) (add $timeouts.shutdown 30)) }}
    {{- $errors = append $errors (printf "timeouts.hold: must be at least timeouts.shutdown + 30 (%d), because new requests wait while a head hands over" (add $timeouts.shutdown 30)) }}
  {{- end }}
  {{- if lt (int $timeouts.drain) (add $timeouts.shutdown 10) }}
    {{- $errors = append $errors (printf "timeouts.drain: must be at least timeouts.shutdown + 10 (%d), or workers that stop together with the head cut its last requests" (add $timeouts.shutdown 10)) }}
  {{- end }}
{{- end }}

{{- range $values := list "head" "worker" }}
  {{- range $kind, $amounts := (get $.Values $values).resources }}
    {{- if and (kindIs "map" $amounts) (hasKey $amounts $.Values.gpuResource) }}
      {{- $errors = append $errors (printf "%s.resources.%s: remove %s, which follows from gpus and gpusPerNode" $values $kind $.Values.gpuResource) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* Any other variable, volume or mount of the chart can be replaced by one with its name or path. */}}
{{- $fields := dict "POD_NAME" "metadata.name" "POD_IP" "status.podIP" "NODE_NAME" "spec.nodeName" }}
{{- $lists := dict "env" .Values.env "extraVolumes" .Values.extraVolumes "extraVolumeMounts" .Values.extraVolumeMounts }}
{{- range $component := list "head" "worker" "gateway" }}
  {{- $values := get $.Values $component }}
  {{- range $path, $items := dict "env" $values.env "container.env" ($values.container).env "container.volumeMounts" ($values.container).volumeMounts "podSpec.volumes" ($values.podSpec).volumes }}
    {{- $_ := set $lists (print $component "." $path) $items }}
  {{- end }}
  {{- range concat (($values.podSpec).containers | default list) (($values.podSpec).initContainers | default list) }}
    {{- if has .name (list "head" "worker" "daemon" "gateway") }}
      {{- $errors = append $errors (printf "%s.podSpec: %s is the chart's container; change it in %s.container" $component .name $component) }}
    {{- end }}
  {{- end }}
  {{- range keys (pick ($values.container | default dict) "name" "args" "command") }}
    {{- $errors = append $errors (printf "%s.container: remove %s; the chart depends on its own, and adds extraArgs" $component .) }}
  {{- end }}
{{- end }}
{{- if (.Values.head.podSpec).serviceAccountName }}
  {{- $errors = append $errors "head.podSpec: remove serviceAccountName, because the heads' rights are bound to their own account; see serviceAccount" }}
{{- end }}
{{- range $path, $items := $lists }}
  {{- range $items }}
    {{- $field := get $fields (toString .name) }}
    {{- if hasSuffix "env" $path }}
      {{- if or (eq .name "RUNTIME_DIRECTORY") (and $field (ne $field (dig "valueFrom" "fieldRef" "fieldPath" "" .))) }}
        {{- $errors = append $errors (printf "%s: remove %s; the chart sets it, and depends on its value" $path .name) }}
      {{- end }}
    {{- else if or (has (clean (.mountPath | default "")) (list "/etc/elastic-daemon" "/run/elastic")) (and (not .mountPath) (has .name (list "keys" "run"))) }}
      {{- $errors = append $errors (printf "%s: %s holds the chart's keys or sockets; choose another, and name your own keys in secrets" $path (.mountPath | default .name)) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* A second occurrence of a flag would override the chart's, or be overridden. */}}
{{- $advice := dict
  "model" "set model"
  "device" "set device"
  "data-parallel-size|dp|local-ranks|ranks-per-host|ranks" "set gpus and gpusPerNode"
  "tensor-parallel-size|tp" "set tensorParallelSize"
  "autoscale(-.*)?" "set autoscale"
  "survive-hosts" "set surviveNodes"
  "(shutdown|hold|drain|head)-timeout" "set timeouts"
  "(api|admin)-key(-file)?|(hosts|gateway)-key|hf-token" "name a Secret in secrets"
  "ssl-.*" "the probes use plain HTTP, so terminate TLS at an ingress"
  "host|port|hosts-listen|health-port|runtime-dir|leader-lease|evict-workers|name|agents|once" "the chart depends on its own setting" }}
{{- if $perNode }}
  {{- $_ := set $advice "survive-losses" "set surviveNodes" }}
{{- end }}
{{- if ne $mode "off" }}
  {{- $_ := set $advice "max-ranks" "set gpus" }}
{{- end }}
{{- /* As in watchdog/system/joined_flags.py. Messages omit the value, which may be a secret. */}}
{{- $leadingFlag := `^[\s\pZ]*--?[A-Za-z][\w.+-]*[\s\pZ]|^[\s\pZ]+--[A-Za-z][\w.+-]*` }}
{{- $buriedFlag := `[\s\pZ=]--((api|admin|hosts)[-_]key([-_]file)?|hf[-_]token|ssl[-_][a-z_-]+)([\s\pZ=]|$)` }}
{{- range $values, $args := dict "model" (list (.Values.model | default "")) "extraArgs" .Values.extraArgs "worker.extraArgs" .Values.worker.extraArgs "gateway.extraArgs" .Values.gateway.extraArgs }}
  {{- $previous := "" }}
  {{- range $args }}
    {{- $leading := ternary "" (regexFind $leadingFlag .) (regexMatch "^--watchdog[-_]flags$" $previous) }}
    {{- with regexFind `-[\w.+-]+` ($leading | default (regexFind $buriedFlag .)) }}
      {{- $errors = append $errors (printf "%s: %s shares one item with other text; write %s=VALUE, or two separate items" $values . .) }}
    {{- end }}
    {{- $previous = . }}
    {{- $flag := regexFind `^-[\w.+-]*` . }}
    {{- range $pattern, $text := $advice }}
      {{- if regexMatch (printf "^--?(%s)$" $pattern) (replace "_" "-" $flag) }}
        {{- $errors = append $errors (printf "%s: remove %s; %s" $values $flag $text) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}

{{- /* Version 0.3 gave an alias the release's name. Another name would replace its pods and its generated keys. */}}
{{- if and .Release.IsUpgrade (include "elastic-daemon.isAlias" .) (not .Values.fullnameOverride) }}
  {{- $installed := dig "metadata" "labels" "helm.sh/chart" "" (lookup "v1" "Service" .Release.Namespace .Release.Name) }}
  {{- if regexMatch (printf `^%s-\d+\.\d+\.` .Chart.Name) $installed }}
    {{- $errors = append $errors (printf "fullnameOverride: %s is installed as %s; set it to that name" .Chart.Name .Release.Name) }}
  {{- end }}
{{- end }}
{{- /*
Helm lets one subchart's object overwrite another's. All charts of a release get the same .Release, so each records its
names there. Any other kind of object can clash only if one of these does.
*/}}
{{- $objects := list (print "Service " $name) }}
{{- range $object, $exists := dict
  "Service %s-daemon" (include "elastic-daemon.hasDaemonService" .) "Service %s-agents" $perNode
  "Deployment %s" (not $perNode) "Deployment %s-head" $perNode "Deployment %s-worker" $perNode "Deployment %s-gateway" $hasGateways
  "Lease %s" $perNode "Lease %s-commit" (include "elastic-daemon.sharesCommit" .) "ServiceAccount %s-head" $perNode
  "ServiceMonitor %s" .Values.serviceMonitor.enabled "ServiceMonitor %s-gateway" (and .Values.serviceMonitor.enabled $hasGateways) }}
  {{- if $exists }}{{ $objects = append $objects (printf $object $name) }}{{ end }}
{{- end }}
{{- $account := print "ServiceAccount " (include "elastic-daemon.serviceAccountName" .) }}
{{- if include "elastic-daemon.createsServiceAccount" . }}{{ $objects = append $objects $account }}{{ end }}
{{- $siblings := get .Release "elastic-daemon" | default dict }}
{{- $_ := set .Release "elastic-daemon" $siblings }}
{{- range $other := omit $siblings .Template.BasePath }}
  {{- $clashes := list }}
  {{- range $objects }}{{ if has . $other.objects }}{{ $clashes = append $clashes . }}{{ end }}{{ end }}
  {{- with first $clashes }}
    {{- $clash := printf "%s and %s would both create the %s" $.Chart.Name $other.alias . }}
    {{- if and (eq . $account) $.Values.serviceAccount.name }}
      {{- $errors = append $errors (printf "serviceAccount.create: %s; set it in only one" $clash) }}
    {{- else }}
      {{- $errors = append $errors (printf "fullnameOverride: %s; give another name to the one that is not installed yet" $clash) }}
    {{- end }}
  {{- end }}
  {{- if ne $other.version $.Chart.Version }}
    {{- $errors = append $errors (printf "dependencies: give %s and %s the same version, because Helm would mix their templates" $.Chart.Name $other.alias) }}
  {{- end }}
{{- end }}
{{- $_ := set $siblings .Template.BasePath (dict "alias" .Chart.Name "version" .Chart.Version "objects" $objects) }}

{{- with $errors }}
  {{- fail (print "invalid values:\n- " (join "\n- " .)) }}
{{- end }}
