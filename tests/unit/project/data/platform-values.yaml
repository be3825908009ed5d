# What a platform team might set, including entries that collide with the chart's own.
commonLabels: {team: ml, app.kubernetes.io/name: other}
serviceAccount:
  annotations: {eks.amazonaws.com/role-arn: arn}
envFrom: [{secretRef: {name: storage}}]
env:
  - {name: HF_HOME, value: /models}
  - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
  - {name: LEVEL, value: all}
modelCache: {persistentVolumeClaim: {claimName: weights}}
extraVolumes: [{name: dshm, emptyDir: {medium: Memory}}, {name: tmp, emptyDir: {sizeLimit: 1Gi}}]
extraVolumeMounts: [{name: dshm, mountPath: /dev/shm/}]
serviceMonitor: {labels: {team: monitoring}}
ingress: {enabled: true, className: nginx, hosts: [llm.example.com], tls: [{hosts: [llm.example.com], secretName: tls}]}
worker:
  env: [{name: LEVEL, value: 512}]
  podAnnotations: {sidecar.istio.io/inject: "false", checksum/group: mine}
  podLabels: {cost-center: a}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: Exists}]}]
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution: [{topologyKey: rack, labelSelector: {matchLabels: {team: ml}}}]
  podSpec:
    schedulerName: volcano
    hostNetwork: true
    topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {team: ml}}}
    initContainers: [{name: fetch, image: fetch, volumeMounts: [{name: models, mountPath: /models}]}]
    containers: [{name: logs, image: logs}]
  container:
    securityContext: {capabilities: {add: [IPC_LOCK]}}
    startupProbe: {failureThreshold: 900}
head:
  podAnnotations: {sidecar.istio.io/inject: "false"}
  podSpec: {schedulerName: volcano}
gateway:
  podSpec:
    containers: [{name: logs, image: logs}]
