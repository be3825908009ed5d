{{- define "elastic-daemon.testHook" -}}
container:
  args: [{{ include "elastic-daemon.url" . | quote }}, /etc/elastic-daemon]
  volumeMounts:
    - {name: keys, mountPath: /etc/elastic-daemon, readOnly: true}
spec:
  volumes:
    - {{- include "elastic-daemon.keysVolume" (list . "apiKey" "adminKey") | nindent 6 }}
{{- end }}

{{- $pod := include "elastic-daemon.scriptPod" (list . "test" "files/check_serving.py" (include "elastic-daemon.testHook" .)) | fromYaml }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" -}}
apiVersion: v1
kind: Pod
metadata:
  {{- include "elastic-daemon.metadata" (list . "-test" $pod.metadata.labels) | nindent 2 }}
  annotations: {{- merge $hook ($pod.metadata.annotations | default dict) | toYaml | nindent 4 }}
spec: {{- toYaml $pod.spec | nindent 2 }}
