{{- if and (eq .Values.autoscale.scaler "keda") .Values.gpusPerNode }}
{{- $spares := int .Values.worker.spares }}
{{- $most := add (div .Values.gpus .Values.gpusPerNode) $spares -}}
# Validated against KEDA's schema, but it has not run with KEDA.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  {{- include "elastic-daemon.metadata" (list . "-worker") | nindent 2 }}
spec:
  scaleTargetRef:
    name: {{ include "elastic-daemon.name" . }}-worker
  minReplicaCount: {{ add (div .Values.autoscale.minGpus .Values.gpusPerNode) $spares }}
  maxReplicaCount: {{ $most }}
  # There is no fallback, so the workers stay as they are while no head responds.
  triggers:
    - type: metrics-api
      name: hosts
      metadata:
        url: {{ include "elastic-daemon.daemonUrl" . }}/metrics
        format: prometheus
        valueLocation: elastic_autoscale_recommended_hosts
        targetValue: "1"
  advanced:
    scalingModifiers:
      formula: hosts + {{ $spares }}
      target: "1"
      metricType: AverageValue
    horizontalPodAutoscalerConfig:
      # KEDA's default adds a prefix to the ScaledObject's name, and must fit in 63 characters.
      name: {{ include "elastic-daemon.name" . }}-worker
      behavior:
        {{- if ge $most 10 }}
        # By default an HPA ignores changes within 10%, which one worker is from ten on.
        scaleUp: {tolerance: "0"}
        {{- end }}
        # The daemon has already waited for downWindow. Scaling ignores disruption budgets, so one pod drains at a time.
        scaleDown:
          {{- if ge $most 10 }}
          tolerance: "0"
          {{- end }}
          stabilizationWindowSeconds: 30
          policies:
            - {type: Pods, value: 1, periodSeconds: {{ min 1800 (add .Values.timeouts.drain 20) }}}
{{- end }}
