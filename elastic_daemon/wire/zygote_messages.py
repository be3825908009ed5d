"""Requests from the supervisor to the zygote, which handles one at a time, and their replies."""

from dataclasses import dataclass, field

from elastic_daemon.checkpoint.identity import FileIdentities, ModelIdentity
from elastic_daemon.controller.adapters import Adapter
from elastic_daemon.settings.schema import Device
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.wire.frontend_messages import FrontendSettings


@dataclass(frozen=True)
class Configure:
    """The first request: have vLLM validate its flags (`arguments`) and the model. The reply is `ModelInfo`.

    The daemon starts `ranks` ranks and can grow to `max_ranks`, with `ranks_per_gpu` on each `device`. It must survive
    `survive_losses` simultaneous losses. `experimental` allows untested features, and `single_node` rules out worker
    nodes. `commit` pins a Hugging Face model to the head node's revision. `stall_timeout_s` limits a stalled download.
    `kv_pool` asks for the KV pool, with `kv_pool_bytes` per rank (0: each node chooses). `integrity_checks` applies
    to all ranks, because they run the checks in the same steps. With `runtime_lora`, adapters can be loaded later.
    `content` is `ModelInfo.content` of another node, in case the head has no weights and so knows only their listing.
    Each node sets its own `state_dir`.
    """

    arguments: tuple[str, ...]
    ranks: int
    max_ranks: int
    survive_losses: int
    device: Device
    ranks_per_gpu: int
    experimental: bool = False
    single_node: bool = True
    commit: str = ""
    stall_timeout_s: float = field(default=300.0, compare=False)
    kv_pool: bool = False
    kv_pool_bytes: int = 0
    integrity_checks: bool = False
    runtime_lora: bool = False
    content: str = field(default="", compare=False)
    state_dir: str = field(default="", compare=False)


@dataclass(frozen=True)
class CheckAccess:
    """Check that children can access `path`, which leads through a file descriptor. The reply is `AccessResult`."""

    path: str


@dataclass(frozen=True)
class ForkRank:
    """Fork a rank. The reply is `Forked`.

    `members` is the planned group, and `slots` the number of expert slots per layer. `tp_size` is the number of TP
    shards (0: as configured), and `gpus` has their UUIDs (empty on CPU or if unknown). The rank logs at `log_level`,
    and connects to the supervisor at `control_socket` and to the front end at `input_address` and `output_address`. Its
    paths are `fence_word`, `scratch_dir`, `heartbeat_dir` and `host_copies_dir` (null without host copies).
    `kv_pool_dir` holds the node's KV pool (null without one), in which the rank's shards may allocate `kv_pool_bytes`
    in total. With 0 bytes, the rank only reads. If it `is_light`, it may read only a few experts. `adapters_dir` has
    the LoRA adapters that are loaded while serving, and is null if none can be. `nccl_ifname` is null in a daemon
    with one node. Otherwise it selects the interfaces of NCCL, unless it is empty.
    """

    rank: int
    incarnation: int
    members: tuple[int, ...]
    slots: int
    tp_size: int
    gpus: tuple[str, ...]
    log_level: str
    control_socket: str
    fence_word: str
    scratch_dir: str
    heartbeat_dir: str
    host_copies_dir: str | None
    input_address: str
    output_address: str
    kv_pool_dir: str | None = None
    kv_pool_bytes: int = 0
    is_light: bool = False
    adapters_dir: str | None = None
    nccl_ifname: str | None = None

    @property
    def title(self) -> str:
        return f"rank {self.rank}"


@dataclass(frozen=True)
class ForkFrontend:
    """Fork the front end, which accepts on the inherited sockets `listen_fds`. The reply is `Forked`.

    `control_socket` and `http_socket` belong to the supervisor. Ranks connect to `input_address` and `output_address`.
    `settings` is a `FrontendSettings`, and `tls` is null for plain HTTP. On `relay_socket` the front end accepts the
    requests that the supervisor has held for it, and on `nodes_socket` the connections of worker nodes' gateways.
    """

    control_socket: str
    http_socket: str
    listen_fds: tuple[int, ...]
    settings: FrontendSettings
    tls: TlsConfig | None
    input_address: str
    output_address: str
    relay_socket: str | None = None
    nodes_socket: str | None = None

    @property
    def title(self) -> str:
        return "front end"


@dataclass(frozen=True)
class ForkAdapterReader:
    """Fork a process that copies the LoRA adapter `name` from `path` to the file `output`. The reply is `Forked`.

    The process writes an `AdapterRead` to the file `result`, and exits.
    """

    name: str
    path: str
    output: str
    result: str

    @property
    def title(self) -> str:
        return "adapter reader"


@dataclass(frozen=True)
class AdapterRead:
    """An adapter's `digest`, or an `error`, which is the adapter's fault unless it `is_temporary`."""

    digest: str = ""
    error: str = ""
    is_temporary: bool = False


@dataclass(frozen=True)
class Reap:
    """Wait for the child `pid` to exit, reap it and kill its TP workers. The reply is `Reaped`."""

    pid: int


@dataclass(frozen=True)
class ListChildren:
    """A supervisor's first request after a failover. The `ChildList` reply echoes `token`, because replies to the
    previous supervisor may still arrive."""

    token: str


ForkRequest = ForkRank | ForkFrontend | ForkAdapterReader
ToZygote = Configure | CheckAccess | ForkRequest | Reap | ListChildren


@dataclass(frozen=True)
class ModelInfo:
    """The configured model, which clients know as `model`.

    Each layer has `experts` experts and `slots` slots per rank. `tp_size` is the tensor-parallel size, and
    `valid_tp_sizes` lists the possible ones, largest first. `untested_format` names the weight format if it is untested
    on GPUs. `directory` is the local checkpoint, if known, and `files` its contents at startup; a Hugging Face model
    has a `commit` instead of `files`. `required_config` lists further values that must match on all nodes.
    `kv_pool_refusal` says why this configuration cannot use the KV pool. A rank's KV cache takes `kv_bytes_per_token`
    over all its shards, and `kv_cache_bytes` in total; both are 0 if unknown. `kv_offload_bytes` is a rank's
    `--kv-offloading-size`, which its segment of the pool also provides. `content` is the commit of a model in S3
    if this node has its weights, and `warning` says why the store's version is not served. `vllm_version` is the one
    that ranks and front end run. `adapters` are those of `--lora-modules`. `location` is the directory or S3
    prefix, whose files can be replaced one at a time, and `last_served` has the shards that were last served from it.
    """

    model: str
    experts: int
    slots: int
    tp_size: int = 1
    untested_format: str = ""
    valid_tp_sizes: tuple[int, ...] = ()
    directory: str = field(default="", compare=False)
    commit: str = ""
    required_config: tuple[tuple[str, str], ...] = field(default=(), compare=False)
    files: FileIdentities = field(default_factory=dict, compare=False, repr=False)
    kv_pool_refusal: str = field(default="", compare=False)
    kv_bytes_per_token: int = field(default=0, compare=False)
    kv_cache_bytes: int = field(default=0, compare=False)
    kv_offload_bytes: int = field(default=0, compare=False)
    identity: ModelIdentity = field(default=ModelIdentity(), compare=False)
    content: str = field(default="", compare=False)
    warning: str = field(default="", compare=False)
    vllm_version: str = field(default="", compare=False)
    adapters: tuple[Adapter, ...] = field(default=(), compare=False)
    location: str = field(default="", compare=False)
    last_served: dict[str, str] = field(default_factory=dict, compare=False, repr=False)


@dataclass(frozen=True)
class DownloadProgress:
    """Sent each second in which a download of `repository` progresses, before `ModelInfo`. It has reached `done_bytes`
    of `total_bytes`, which is 0 if unknown."""

    repository: str
    done_bytes: int
    total_bytes: int

    def __str__(self) -> str:
        total = f" of {self.total_bytes / 1e9:.1f}" if self.total_bytes else ""
        return f"downloading {self.repository}: {self.done_bytes / 1e9:.1f}{total} GB"


@dataclass(frozen=True)
class AccessResult:
    """Whether the path is `accessible` to children."""

    accessible: bool


@dataclass(frozen=True)
class Forked:
    """The child's `pid`, and the `worker_pids` of its TP workers, which exit with it."""

    pid: int
    worker_pids: tuple[int, ...] = ()


@dataclass(frozen=True)
class Reaped:
    """A description of the child's exit `status`."""

    status: str


@dataclass(frozen=True)
class ChildInfo:
    """A child of the zygote, as in `Forked`. `rank` and `incarnation` are null for the front end."""

    pid: int
    rank: int | None = None
    incarnation: int | None = None
    worker_pids: tuple[int, ...] = ()


@dataclass(frozen=True)
class ChildList:
    """All `children` that have not been reaped, including exited ones. `token` echoes the request. `model_info` is the
    reply to `Configure`, or null if there was none."""

    token: str
    model_info: ModelInfo | None
    children: tuple[ChildInfo, ...]


@dataclass(frozen=True)
class ZygoteError:
    """The reply to a request that failed with `error`. `exit_code` is the daemon's exit status for that error."""

    error: str
    exit_code: int


FromZygote = ModelInfo | DownloadProgress | AccessResult | Forked | Reaped | ChildList | ZygoteError
