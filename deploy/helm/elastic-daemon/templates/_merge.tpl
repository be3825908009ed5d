{{/*
Merges one part of a manifest into another, in place. Takes (list BASE OVERLAY).

Maps are merged, and lists are extended. In a list that Kubernetes keys, an item replaces the earlier one with its key.
*/}}
{{- define "elastic-daemon.merge" -}}
{{- $base := first . }}
{{- $keys := dict "volumeMounts" "mountPath" "hostAliases" "ip" }}
{{- range list "env" "volumes" "containers" "initContainers" "ports" "imagePullSecrets" "resourceClaims" "claims" }}
  {{- $_ := set $keys . "name" }}
{{- end }}
{{- range $field, $value := last . | default dict | deepCopy }}
  {{- $old := get $base $field }}
  {{- if and (kindIs "map" $value) (kindIs "map" $old) }}
    {{- include "elastic-daemon.merge" (list $old $value) }}
  {{- else if kindIs "slice" $value }}
    {{- $key := get $keys $field }}
    {{- $items := $old | default list }}
    {{- range $item := $value }}
      {{- $kept := list }}
      {{- range $items }}
        {{- if not (and $key (hasKey $item $key) (eq (get . $key | toString | clean) (get $item $key | toString | clean))) }}
          {{- $kept = append $kept . }}
        {{- end }}
      {{- end }}
      {{- if and (eq $field "env") (hasKey $item "value") (not (kindIs "string" $item.value)) }}
        {{- $_ := set $item "value" (toJson $item.value) }}
      {{- end }}
      {{- $items = append $kept $item }}
    {{- end }}
    {{- with $items }}{{ $_ := set $base $field . }}{{ end }}
  {{- else if not (or (kindIs "invalid" $value) (and (kindIs "map" $value) (empty $value))) }}
    {{- $_ := set $base $field $value }}
  {{- end }}
{{- end }}
{{- end }}

{{/*
Prints a pod template with the user's values applied. Takes (list $ TEMPLATE POD_VALUES), where TEMPLATE is YAML with
one container, and POD_VALUES are those of `head`, `worker` or `gateway`.
*/}}
{{- define "elastic-daemon.customizePod" -}}
{{- $ := first . }}
{{- $pod := index . 1 | fromYaml }}
{{- with $pod.Error }}{{ fail . }}{{ end }}
{{- $values := last . }}
{{- $labels := merge dict $pod.metadata.labels ($values.podLabels | default dict) ($.Values.commonLabels | default dict) }}
{{- $spec := pick $values "nodeSelector" "tolerations" "affinity" }}
{{- with $values.runtimeClassName }}{{ $_ := set $spec "runtimeClassName" . }}{{ end }}
{{- with $.Values.priorityClassName }}{{ $_ := set $spec "priorityClassName" . }}{{ end }}
{{- if ($values.podSpec).hostNetwork }}{{ $_ := set $spec "dnsPolicy" "ClusterFirstWithHostNet" }}{{ end }}
{{- include "elastic-daemon.merge" (list $pod.metadata (dict "labels" $labels "annotations" $values.podAnnotations)) }}
{{- range list (pick $values "env") $values.container }}
  {{- include "elastic-daemon.merge" (list (first $pod.spec.containers) .) }}
{{- end }}
{{- range list $spec $values.podSpec }}
  {{- include "elastic-daemon.merge" (list $pod.spec .) }}
{{- end }}
{{- toYaml $pod }}
{{- end }}
