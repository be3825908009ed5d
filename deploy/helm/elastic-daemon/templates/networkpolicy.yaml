{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "elastic-daemon.metadata" (list . "") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "elastic-daemon.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Collectives use ephemeral ports.
    - from:
        - podSelector:
            matchLabels: {{- include "elastic-daemon.selector" . | nindent 14 }}
    {{- if or (.Values.worker.podSpec).hostNetwork (.Values.head.podSpec).hostNetwork }}
    # A pod on the host's network has its node's address, which no selector matches. The nodes' key protects port 7700.
    - ports: [{port: 7700}, {port: 8001}]
    {{- end }}
    - ports: [{port: 8000}]
      {{- with .Values.networkPolicy.clients }}
      from: {{ toJson . }}
      {{- end }}
{{- end }}
