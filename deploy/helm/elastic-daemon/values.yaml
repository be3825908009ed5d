# See docs/kubernetes.md. With gpusPerNode, the values down to `env` define the group of ranks, and cannot be changed by
# a rolling update.

# A Hugging Face id, an s3:// URL, or a directory under /models (see modelCache). With `device: cpu` the default is the
# bundled model.
model: ""
# cuda, or cpu for simulated GPUs.
device: cuda
# The GPUs that serve, without spares. With autoscale, the maximum.
gpus: 0
# 0 runs everything in one pod. Otherwise heads without GPUs, and gpus / gpusPerNode worker pods on different nodes.
gpusPerNode: 0
# Without gpusPerNode: independent pods with `gpus` GPUs each, behind gateways. Requests survive the loss of one.
replicas: 1
# GPUs per rank.
tensorParallelSize: 1
# With gpusPerNode: how many worker nodes can be lost at once. More costs GPU memory (`elastic-daemon plan`).
surviveNodes: 1
# Flags of `elastic-daemon serve` and vLLM, such as [--max-model-len=8192]. A flag and its value may also be two items.
extraArgs: []
# Variables of heads and workers, such as [{name: NCCL_DEBUG, value: WARN}].
env: []
# Their Secrets and ConfigMaps of variables, such as [{secretRef: {name: storage}}].
envFrom: []

# See docs/kubernetes.md#autoscaling. A rolling update can neither change minGpus nor add or remove a scaler.
autoscale:
  # "off", "advise" (only publish the recommended size) or "on".
  mode: "off"
  # Required unless the mode is "off". surviveNodes holds at this size too, which costs GPU memory at every size.
  minGpus: 0
  # Seconds for which demand must stay low before the group shrinks.
  downWindow: 600
  # Targets in seconds for the time to first token and the inter-token latency. 0 means none.
  ttft: 0
  itl: 0
  # With gpusPerNode: what sets the number of workers. With `none` all pods stay, and keep their GPUs. `keda` adds a
  # ScaledObject (KEDA 2.17 or newer), and `external` leaves it to your own HPA. With those, the group starts at minGpus.
  scaler: none

image:
  # Required: where you pushed the image.
  repository: ""
  # A tag, a digest or TAG@DIGEST. Default: the chart's version and the device, such as 0.5.0-cuda.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# In seconds. The pods' grace periods follow from them.
timeouts:
  # For a starting rank to show progress, and for the workers to join. A first start compiles kernels.
  start: 1800
  # For running requests to finish when a head or the single pod stops. Without gateways, longer ones are cut.
  # An upgrade takes this plus about 40 s for each head.
  shutdown: 60
  # For running requests to finish when a gateway stops, or a single pod behind one. Longer ones are cut.
  gateway: 600
  # For a request to wait while nothing is served. With gpusPerNode and no gateways, at least shutdown + 30.
  hold: 90
  # For a stopping worker to move its requests and experts away. At least shutdown + 10.
  drain: 120
  # For workers to keep their weights without a head.
  head: 900
  # From when Kubernetes marks a node as unreachable or not ready until it replaces the pods there.
  nodeLoss: 10

# Names of existing Secrets. A key without one is generated, and kept across upgrades by Helm's `lookup`. Tools that
# only render the chart (Argo CD, `helm template`) would generate new keys each time, so they need existing Secrets.
# Pods read the keys only when they start. To give two aliases one API key, name the same Secret in both.
secrets:
  # Entry `api-key`: the clients' keys, one per line.
  apiKey: ""
  # Entry `admin-key`: the key for operations such as drain and scale.
  adminKey: ""
  # Entry `hosts.pem`: authenticates heads and workers to each other (docs/hosts.md#start).
  hostsKey: ""
  # Entry `gateway-key`: lets gateways resume streams.
  gatewayKey: ""
  # Entry `token`: for gated models. Never generated.
  huggingFaceToken: ""

# The volume at /models, which also holds downloads. Default: an emptyDir, so each new pod downloads the model again.
# Example: {persistentVolumeClaim: {claimName: models}}, with ReadWriteMany if there are several pods.
# A claim, NFS share or host path that is not readOnly also keeps the daemon's state and compiled kernels, in
# .elastic-daemon/. A readOnly one serves a model directory, or the cached commit of a Hugging Face id.
modelCache: {}
# The size of /dev/shm, for NCCL and KV cache offloading. N GPUs without peer access need an estimated 40 MiB x N x N,
# because two groups coexist during a recovery.
shmSize: 8Gi
# The resource that GPU pods request, and whose taint they tolerate.
gpuResource: nvidia.com/gpu

# The pods with GPUs: the workers, or the single pod.
worker:
  # With gpusPerNode: idle pods that take over the ranks of a lost node or GPU.
  # Without one, a worker that has lost a GPU is not replaced while it has a working rank.
  spares: 0
  # With gpusPerNode: flags of `elastic-daemon agent`.
  extraArgs: []
  env: []
  # The chart adds the GPUs. Request a CPU per GPU plus one, and memory for the checkpoint.
  resources:
    requests: {cpu: 1, memory: 4Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  runtimeClassName: ""
  podAnnotations: {}
  podLabels: {}
  # Any other field of the pod's spec, such as initContainers, containers (sidecars), schedulerName,
  # topologySpreadConstraints or hostNetwork. Maps are merged and lists extended. A variable, volume or mount replaces
  # the chart's with the same name or path. See docs/kubernetes.md#fit-a-platform.
  podSpec: {}
  # Likewise for the chart's container, such as envFrom, volumeMounts, securityContext or probes.
  container: {}

# With gpusPerNode: the pods without GPUs. One leads, and the others stand by. Hooks and tests are scheduled like them.
head:
  replicas: 2
  # Settings that ranks do not depend on can roll from here, such as [{name: ELASTIC_MAX_WAITING, value: "512"}].
  env: []
  resources:
    requests: {cpu: 1, memory: 3Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
  podLabels: {}
  podSpec: {}
  container: {}

# The pods that hold the clients' connections, so that requests survive the loss of a head or a daemon (docs/gateway.md).
# A connection dies with its gateway's node, so place them on your most stable nodes, or on those of your ingress.
gateway:
  # true, false, or auto: with gpusPerNode or several replicas. A rolling update cannot add or remove the gateways.
  enabled: auto
  replicas: 2
  # Flags of `elastic-daemon gateway`, such as [--workers=4].
  extraArgs: []
  # The default memory request is the limit, or else --max-memory (1 GiB) for each worker.
  resources:
    requests: {cpu: 500m, memory: ""}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podAnnotations: {}
  podLabels: {}
  podSpec: {}
  container: {}

upgrade:
  # Skip the pre-upgrade check, and stop all old pods before new ones start. Set it for one upgrade only.
  acceptOutage: false

service:
  type: ClusterIP
  port: 8000
  annotations: {}

# Routes from outside the cluster. `paths` are prefixes: "/" would also publish /metrics and the control routes.
ingress:
  enabled: false
  className: ""
  hosts: []
  paths: [/v1]
  tls: []
  # Allow long responses and large bodies here: see docs/api.md for the settings of proxies.
  annotations: {}
httpRoute:
  enabled: false
  parentRefs: []
  hostnames: []
  paths: [/v1]
  annotations: {}

# The account of workers and the single pod, for example for a cloud identity. By default it is the namespace's,
# but the chart creates one for pods without gpusPerNode that download the model.
serviceAccount:
  create: false
  # An existing account, unless `create` is set. Default: the release's name.
  name: ""
  # They imply `create` if there is no name. The heads always have their own account, NAME-head, which gets them too.
  annotations: {}

podDisruptionBudget:
  enabled: true

# With gpusPerNode: limits what heads may do to pods. It needs Kubernetes 1.30, and the right to create cluster-wide
# ValidatingAdmissionPolicies. Turn it off only in a namespace that holds nothing but this release.
admissionPolicy:
  enabled: true

# Traffic between ranks is not encrypted, so only the release's pods may reach them.
networkPolicy:
  enabled: true
  # Who may reach the HTTP port, as NetworkPolicy peers. Include Prometheus. Default: everyone.
  clients: []

# These two need the Prometheus Operator. `labels` are those that your Prometheus selects.
serviceMonitor:
  enabled: false
  interval: 5s
  labels: {}
prometheusRule:
  enabled: false
  # `all` covers every daemon that a Prometheus scrapes, so enable it only once. `own` covers this model, and needs
  # serviceMonitor. `auto` is `own` under an alias with serviceMonitor.
  scope: auto
  # The address of your copy of docs/operations.md, for each alert's runbook_url.
  runbookUrl: docs/operations.md
  labels: {}

# For heads and workers.
extraVolumes: []
extraVolumeMounts: []
priorityClassName: ""
# For all objects and pods.
commonLabels: {}

# These meet the `restricted` Pod Security Standard. Key files are readable only through fsGroup. On OpenShift, the
# ids 65532 are left out.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# The name of the clients' Service and the Lease, and the prefix of other names. Default: the release's name, or
# RELEASE-ALIAS under an alias in a parent chart. Changing it replaces all objects and keys. In a parent chart, all
# aliases need the same version of this chart, and `condition: elastic-daemon.enabled` switches it off.
fullnameOverride: ""
