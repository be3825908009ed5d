{{- /* RBAC cannot select pods or fields, and the right to patch a pod's image is the right to its Secrets. */}}
{{- if and .Values.gpusPerNode .Values.admissionPolicy.enabled }}
{{- $name := include "elastic-daemon.name" . }}
{{- $metadata := omit (include "elastic-daemon.metadata" (list . "") | fromYaml) "namespace" }}
{{- $policy := printf "%s-head.%s.elastic-daemon" $name .Release.Namespace }}
{{- $_ := set $metadata "name" $policy }}
{{- /* Kubernetes cuts a generated name to 58 characters, plus five from this alphabet, which hashes use too. */}}
{{- $random := "[bcdfghjklmnpqrstvwxz2456789]" }}
{{- $workers := printf "^%s%s*-?%s{5}$" (print $name "-worker-" | trunc 58) $random $random -}}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], resources: [pods], operations: [UPDATE]}
      - {apiGroups: [""], apiVersions: [v1], resources: [pods/eviction], operations: [CREATE]}
      - {apiGroups: [coordination.k8s.io], apiVersions: [v1], resources: [leases], operations: [CREATE]}
  matchConditions:
    - name: head
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ $name }}-head'
  variables:
    - {name: isPatch, expression: "request.operation == 'UPDATE'"}
    {{- range $field := list "labels" "annotations" }}
    - name: old{{ $field }}
      expression: oldObject.metadata.?{{ $field }}.orValue({})
    - name: new{{ $field }}
      expression: object.metadata.?{{ $field }}.orValue({})
    - name: changed{{ $field }}
      expression: >-
        variables.old{{ $field }}.filter(key, !(key in variables.new{{ $field }})) +
        variables.new{{ $field }}.filter(key, variables.old{{ $field }}[?key] != variables.new{{ $field }}[?key])
    {{- end }}
    - {name: component, expression: "variables.oldlabels[?'app.kubernetes.io/component'].orValue('')"}
  validations:
    - message: a head may create only the Lease of its release
      expression: request.resource.resource != 'leases' || object.metadata.name == '{{ $name }}'
    # An eviction has the pod's name, but not its labels.
    - message: a head may evict only the workers of its release
      expression: request.kind.kind != 'Eviction' || request.name.matches('{{ $workers }}')
    - message: a head may patch only the heads and workers of its release
      expression: >-
        !variables.isPatch || variables.component in ['head', 'worker'] &&
        variables.oldlabels[?'app.kubernetes.io/name'].orValue('') == 'elastic-daemon' &&
        variables.oldlabels[?'app.kubernetes.io/instance'].orValue('') == '{{ $name }}'
    - message: a head may change only a pod's labels and annotations
      expression: >-
        !variables.isPatch || object.spec == oldObject.spec &&
        object.metadata.?generateName == oldObject.metadata.?generateName &&
        object.metadata.?finalizers == oldObject.metadata.?finalizers &&
        object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
    # Another value would attract the clients of another release.
    - message: a head may change only the labels that point its own Services at a head
      expression: >-
        !variables.isPatch || variables.changedlabels.all(key,
          variables.component == 'head' && key in ['elastic-daemon/leader', 'elastic-daemon/clients'] &&
          variables.newlabels[?key].orValue('{{ $name }}') == '{{ $name }}')
    - message: a head may change only the annotations for the term and the deletion cost
      expression: >-
        !variables.isPatch || variables.changedannotations.all(key,
          key in ['elastic-daemon/term', 'controller.kubernetes.io/pod-deletion-cost'])
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {{- toYaml $metadata | nindent 2 }}
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
{{- end }}
