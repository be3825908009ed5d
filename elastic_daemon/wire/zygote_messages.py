"""What the supervisor asks of the zygote, one question at a time, and what it is answered. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from elastic_daemon.model_size.file_identity import FileIdentities
from elastic_daemon.settings.schema import Device
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.wire.frontend_messages import FrontendSettings


@dataclass(frozen=True)
class Configure:
    """The first question, answered by `ModelInfo`: have vLLM judge its flags (`arguments`) and the model.

    `ranks` are started and `max_ranks` may come to serve, `ranks_per_gpu` on each `device`; `survive_losses`: so many
    may go at once. `experimental`: take what is only not proven. `single_node`: all of them are here. `commit`: of a
    model of the hub, if another host has chosen it. `stall_timeout_s`: for how long a download may stand still.
    """

    wire_tag = "Configure"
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


@dataclass(frozen=True)
class CheckAccess:
    """Can children use the directory at `path`? It leads through a descriptor of the supervisor. Answered by
    `AccessResult`."""

    wire_tag = "CheckAccess"
    path: str


@dataclass(frozen=True)
class ForkRank:
    """Become a rank in a fork. Answered by `Forked`.

    `members`: who is planned to be in the group. `slots`: for experts, in each layer. `tp_size`: its processes, 0: as
    many as were configured. `gpus`: the UUID of each one's, none on CPU or where they are not known. `log_level`: log
    from it on. It finds the supervisor at `control_socket`, and the front end at `input_address` and `output_address`.
    Its files are `fence_word` and those in `scratch_dir`, `heartbeat_dir` and `host_copies_dir`, which is null where no
    experts are kept in host memory.
    """

    wire_tag = "ForkRank"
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

    @property
    def title(self) -> str:
        return f"rank {self.rank}"


@dataclass(frozen=True)
class ForkFrontend:
    """Become the front end in a fork, and accept on the inherited sockets `listen_fds`. Answered by `Forked`.

    `control_socket` and `http_socket`: the supervisor's sockets. `settings`: a `FrontendSettings`. `tls`: where the
    certificate is, and what is asked of clients; null: no TLS. `input_address`, `output_address`: where it meets
    the ranks.
    """

    wire_tag = "ForkFrontend"
    control_socket: str
    http_socket: str
    listen_fds: tuple[int, ...]
    settings: FrontendSettings
    tls: TlsConfig | None
    input_address: str
    output_address: str

    @property
    def title(self) -> str:
        return "front end"


@dataclass(frozen=True)
class Reap:
    """Wait for the end of the child `pid`, and free its number. Its followers are ended. Answered by `Reaped`."""

    wire_tag = "Reap"
    pid: int


@dataclass(frozen=True)
class ListChildren:
    """The first question of a supervisor that follows one that has died. Answered by `ChildList` with the same `token`:
    answers to its predecessor may still come."""

    wire_tag = "ListChildren"
    token: str


@dataclass(frozen=True)
class GetModelDigest:
    """What are the files of the model? Asked where hosts have to agree on it, and answered by `ModelDigest`."""

    wire_tag = "GetModelDigest"


ForkRequest = ForkRank | ForkFrontend
ToZygote = Configure | CheckAccess | ForkRequest | Reap | ListChildren | GetModelDigest


@dataclass(frozen=True)
class ModelInfo:
    """`model`: its name for clients. `slots`: what each layer of a rank has for its `experts`. `tp_size`: processes of
    each rank. `untested_format`: their format, if it is not proven on GPUs. `valid_tp_sizes`: over so many GPUs the
    model can be split, the most first. `directory`: of its checkpoint on this host, if that is known. `commit`: of a
    model of the hub. `required_config`: names and values of what else all hosts must have alike. `files`: what
    `directory` had at the start; none for a model of the hub."""

    wire_tag = "ModelInfo"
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


@dataclass(frozen=True)
class DownloadProgress:
    """Comes before `ModelInfo`, each second in which a download gets on: `done_bytes` of the `repository` are here.
    `total_bytes`: 0 if they are not known."""

    wire_tag = "DownloadProgress"
    repository: str
    done_bytes: int
    total_bytes: int

    def __str__(self) -> str:
        total = f" of {self.total_bytes / 1e9:.1f}" if self.total_bytes else ""
        return f"downloading {self.repository}: {self.done_bytes / 1e9:.1f}{total} GB"


@dataclass(frozen=True)
class AccessResult:
    """Whether they can (`accessible`)."""

    wire_tag = "AccessResult"
    accessible: bool


@dataclass(frozen=True)
class Forked:
    """`pid` of the child; `worker_pids`: of the processes that belong to it, and end with it."""

    wire_tag = "Forked"
    pid: int
    worker_pids: tuple[int, ...] = ()


@dataclass(frozen=True)
class Reaped:
    """How the child ended, in words (`status`)."""

    wire_tag = "Reaped"
    status: str


@dataclass(frozen=True)
class ChildInfo:
    """`rank` and `incarnation`: null for the front end. `followers`: as in `Forked`."""

    pid: int
    rank: int | None = None
    incarnation: int | None = None
    worker_pids: tuple[int, ...] = ()


@dataclass(frozen=True)
class ChildList:
    """All `children` that have not been reaped, also those that have ended. `token`: of the question. `model_info`: the
    answer to `Configure`, null if there was none."""

    wire_tag = "ChildList"
    token: str
    model_info: ModelInfo | None
    children: tuple[ChildInfo, ...]


@dataclass(frozen=True)
class ModelDigest:
    """`digest`: of what they say, wherever they lie; for a model of the hub, its commit."""

    wire_tag = "ModelDigest"
    digest: str


@dataclass(frozen=True)
class ZygoteError:
    """The answer to a question that cannot be followed. `error`: why. `exit_code`: what the daemon ends with for it."""

    wire_tag = "ZygoteError"
    error: str
    exit_code: int


FromZygote = ModelInfo | DownloadProgress | AccessResult | Forked | Reaped | ChildList | ModelDigest | ZygoteError
