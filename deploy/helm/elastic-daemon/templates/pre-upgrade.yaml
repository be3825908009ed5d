{{- define "elastic-daemon.upgradeHook" -}}
{{- $name := include "elastic-daemon.name" . -}}
container:
  env:
    - name: OLD_SETTINGS
      valueFrom:
        configMapKeyRef: {name: {{ $name }}-group, key: settings, optional: true}
    - {name: NEW_SETTINGS, value: {{ include "elastic-daemon.groupSettings" . | quote }}}
    - {name: IS_DOWN, value: {{ include "elastic-daemon.isDown" . | quote }}}
    - {name: DAEMON_URL, value: {{ include "elastic-daemon.daemonUrl" . | quote }}}
    - {name: HEALTH_URL, value: "http://{{ $name }}-agents.{{ .Release.Namespace }}.svc:8001"}
{{- end -}}

# The hook runs before this is updated, and so reads the settings of the running pods.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "elastic-daemon.metadata" (list . "-group") | nindent 2 }}
data:
  settings: {{ include "elastic-daemon.groupSettings" . | quote }}
{{- if not .Values.upgrade.acceptOutage }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "elastic-daemon.metadata" (list . "-upgrade") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    {{- include "elastic-daemon.scriptPod" (list . "upgrade" "files/pre_upgrade.py" (include "elastic-daemon.upgradeHook" .)) | nindent 4 }}
{{- end }}
