{{- $name := print (include "elastic-daemon.name" .) "-keys" }}
{{- $existing := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
{{- $data := dict }}
{{- $entries := dict "apiKey" "api-key" "adminKey" "admin-key" }}
{{- if include "elastic-daemon.hasGateways" . }}
  {{- $_ := set $entries "gatewayKey" "gateway-key" }}
{{- end }}
{{- range $value, $entry := $entries }}
  {{- if not (get $.Values.secrets $value) }}
    {{- $_ := set $data $entry (get $existing $entry | default (randAlphaNum 40 | b64enc)) }}
  {{- end }}
{{- end }}
{{- if and .Values.gpusPerNode (not .Values.secrets.hostsKey) }}
  {{- $new := genCA "elastic-daemon" 3650 }}
  {{- $_ := set $data "hosts.pem" (get $existing "hosts.pem" | default (print $new.Key $new.Cert | b64enc)) }}
{{- end }}
{{- if $data }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "elastic-daemon.metadata" (list . "-keys") | nindent 2 }}
{{- /* Old pods still mount a key that moves to an existing Secret, so no entry is dropped. */}}
data: {{- merge $data $existing | toYaml | nindent 2 }}
{{- end }}
