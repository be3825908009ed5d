{{- $name := include "elastic-daemon.name" . }}
{{- $account := .Values.serviceAccount }}
{{- if include "elastic-daemon.createsServiceAccount" . }}
{{- $metadata := include "elastic-daemon.metadata" (list . "") | fromYaml }}
{{- $_ := set $metadata "name" (include "elastic-daemon.serviceAccountName" .) }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- set $metadata "annotations" ($account.annotations | default dict) | toYaml | nindent 2 }}
{{- end }}
{{- if include "elastic-daemon.sharesCommit" . }}
---
# The first pod records its commit here, and later ones serve that. It goes with the release.
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata:
  {{- include "elastic-daemon.metadata" (list . "-commit") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "elastic-daemon.metadata" (list . "-commit") | nindent 2 }}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [{{ $name }}-commit], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "elastic-daemon.metadata" (list . "-commit") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-commit}
subjects:
  - {kind: ServiceAccount, name: {{ include "elastic-daemon.serviceAccountName" . | quote }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
{{- if .Values.gpusPerNode }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "elastic-daemon.metadata" (list . "-head") | nindent 2 }}
  {{- with $account.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "elastic-daemon.metadata" (list . "-head") | nindent 2 }}
rules:
  # RBAC cannot restrict `create` to a name.
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [create]}
  - {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [{{ quote $name }}], verbs: [get, update]}
  # To move the labels that the Services select, and to evict a worker that has lost a GPU.
  # admission-policy.yaml limits these writes to the release's own pods.
  - {apiGroups: [""], resources: [pods], verbs: [list, patch]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "elastic-daemon.metadata" (list . "-head") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-head}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-head, namespace: {{ quote .Release.Namespace }}}
{{- end }}
