"""The daemon's settings, with their defaults and validation. `sources.py` loads them."""

from __future__ import annotations

import contextlib
import math
import re
import shlex
from collections.abc import Mapping
from enum import StrEnum
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any, Self, get_args

from pydantic import BaseModel, ConfigDict, Field, SecretStr, ValidationInfo, field_validator, model_validator

from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import partition_flags, peek_flag
from elastic_daemon.settings.node_address import ANY_ADDRESS, split_address
from elastic_daemon.settings.resolve import CONFIG_FLAG, table_to_flags, to_flag
from elastic_daemon.settings.tls import TlsConfig
from elastic_daemon.settings.values import parse_number
from watchdog.system.runtime_dir import default_runtime_dir

BUNDLED_MODEL = Path(__file__).parents[1] / "models" / "tiny_moe"
BUNDLED_NAME = "tiny-moe"
BUNDLED_FLAGS = ("--dtype", "float32", "--kv-cache-memory-bytes", str(64 << 20))
BUNDLED_SURVIVE_LOSSES = 2
GATEWAY_SHUTDOWN_TIMEOUT_S = 600.0

GPU_RANK_START_TIMEOUT_S = 1800.0
"""A first start compiles and tunes kernels, partly in NVRTC and the driver, which report no progress."""

MAX_RANKS = 1024

MIN_KV_POOL_GIB, MAX_KV_POOL_GIB = 0.001, 1 << 20

DEFAULT_AGENT_DRAIN_TIMEOUT_S = 60.0

FOREVER_S = 1e9
"""Replaces a duration of `inf`, which neither JSON nor timers can represent. It is 31 years."""

SECRET_SETTINGS = ("api_key", "admin_key")
"""Settings whose values never appear in messages."""

SECURITY_SETTINGS = frozenset({"api_key", "admin_key", "api_key_file", "admin_key_file", "ssl_certfile", "ssl_keyfile",
                               "ssl_ca_certs", "ssl_cert_reqs"})  # fmt: skip
"""Access control settings. An empty variable for one is an error, since ignoring it would leave the server open."""

FLAG_SETTINGS = ("engine_flags", "watchdog_flags", "vllm")
"""Settings that hold other programs' flags. Messages omit an unparsable value, whose secrets cannot be masked."""


class Device(StrEnum):
    CPU = "cpu"
    CUDA = "cuda"


def default_device() -> Device:
    """Return the device of the installed vLLM. Its CPU build has a `+cpu` version or another distribution name."""
    try:
        build = version("vllm")
    except PackageNotFoundError:
        return Device.CPU
    return Device.CPU if build.endswith("+cpu") else Device.CUDA


class RestoreMode(StrEnum):
    AUTO = "auto"
    OFF = "off"


class HostExpertCopies(StrEnum):
    AUTO = "auto"
    OFF = "off"


class KvPoolMode(StrEnum):
    AUTO = "auto"
    OFF = "off"


class IntegrityChecks(StrEnum):
    ON = "on"
    OFF = "off"


class RespreadMode(StrEnum):
    AUTO = "auto"
    OFF = "off"


class AutoscaleMode(StrEnum):
    """Whether the group's size follows the load. `advise` only publishes the size that `on` would choose."""

    OFF = "off"
    ADVISE = "advise"
    ON = "on"


class WatchdogMode(StrEnum):
    """Who starts the watchdog: the daemon, something else, or nothing."""

    SPAWN = "spawn"
    EXTERNAL = "external"
    OFF = "off"


class AgentLauncher(StrEnum):
    """The cluster manager through which the daemon starts the agents of worker nodes."""

    RAY = "ray"


class LogFormat(StrEnum):
    JSON = "json"
    TEXT = "text"
    JOURNAL = "journal"


LOG_LEVELS = frozenset({"debug", "info", "warning", "error", "critical", "warn", "fatal", "notset"})
"""Python's levels and their aliases. Levels that libraries add (uvicorn's `trace`) do not exist in every process."""


class SettingConflictError(ValueError):
    """The value of `setting` contradicts other settings."""

    def __init__(self, setting: str, reason: str) -> None:
        super().__init__(reason)
        self.setting = setting


def is_port(value: str | int) -> bool:
    return str(value).isdecimal() and 0 < int(value) < 1 << 16


def _is_header_safe(key: str) -> bool:
    return bool(key) and all("!" <= character <= "~" for character in key)


def _to_number(value: Any) -> Any:
    """Parse text as a number, or leave it to the field's validation. That would accept a boolean as 0 or 1."""
    if isinstance(value, bool):
        raise ValueError("expected a number")
    with contextlib.suppress(ValueError):
        if isinstance(value, str) and (number := parse_number(value)) > -math.inf:
            return number
    return value


def parse_kv_pool_size(value: Any) -> KvPoolMode | float:
    """Return a mode or a number of GiB. 0 means off. Raises ValueError."""
    with contextlib.suppress(ValueError):
        return KvPoolMode(str(value).lower())
    size = None if isinstance(value, bool) else _to_number(value)
    if not isinstance(size, int | float) or not (size == 0 or MIN_KV_POOL_GIB <= size <= MAX_KV_POOL_GIB):
        raise ValueError(f"expected auto, off, or GiB per rank as a number from {MIN_KV_POOL_GIB} to {MAX_KV_POOL_GIB}")
    return float(size) or KvPoolMode.OFF


def _ranks_per_node(values: Mapping[str, Any]) -> int | None:
    return (values.get("ranks_per_host") or values.get("local_ranks") or None) if values.get("hosts_listen") else None


def _reloadable(default: Any, **kwargs: Any) -> Any:
    """Declare a setting that a reload applies. All others need a restart."""
    return Field(default, json_schema_extra={"reloadable": True}, **kwargs)


class Settings(BaseModel):
    """The validated settings. Field order is the order in `--help`, and validators only see earlier fields."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    _consumed_flags: frozenset[str] = frozenset()
    _gateway_secret: SecretStr | None = None

    model: str | None = Field(None, description="a directory, Hugging Face id or s3:// URL; default: tiny-moe")
    data_parallel_size: int = Field(
        4, ge=1, le=MAX_RANKS, description="number of ranks; the default shrinks to fit the GPUs"
    )
    max_ranks: int | None = Field(
        None, ge=1, le=MAX_RANKS, description="upper limit for scaling; default: the data-parallel size"
    )
    reset_target: bool = Field(False, description="discard the size saved by an earlier scale operation")
    device: Device = Field(default_factory=default_device, description="device type of the ranks")
    ranks_per_gpu: int = Field(1, ge=1, le=8, description="ranks that share a GPU, for testing")
    survive_losses: int | None = Field(
        None, ge=0, description="size slots so that any N-K ranks hold every expert; default: 1 (tiny-moe: 2)"
    )
    autoscale: AutoscaleMode = Field(
        AutoscaleMode.OFF, description="resize the group with the load; advise only recommends a size"
    )
    autoscale_min_ranks: int | None = Field(
        None,
        ge=1,
        le=MAX_RANKS,
        description="lower limit for autoscaling, at which --survive-losses holds; default: the data-parallel size",
    )
    autoscale_down_window: float = Field(600.0, gt=0, description="seconds of lower demand before the group shrinks")
    autoscale_ttft: float | None = Field(None, gt=0, description="grow if the time to first token exceeds S seconds")
    autoscale_itl: float | None = Field(None, gt=0, description="grow if the inter-token latency exceeds S seconds")
    restore: RestoreMode = _reloadable(RestoreMode.AUTO, description="restart lost ranks and let them rejoin")
    drain_slow_ranks: bool = _reloadable(False, description="park a slow rank even if its GPU reports nothing")
    respread: RespreadMode = _reloadable(RespreadMode.AUTO, description="redistribute replicas after each group change")
    host_expert_copies: HostExpertCopies = Field(
        HostExpertCopies.AUTO, description="keep unreplicated experts, or else the checkpoint, in host memory"
    )
    integrity_checks: IntegrityChecks | None = Field(
        None, description="detect and repair corrupted weights and arithmetic; default: on"
    )
    runtime_lora: bool = Field(False, description="let admins load and unload LoRA adapters while serving")
    hold_timeout: float = _reloadable(60.0, ge=0, description="seconds to hold requests while nothing is served")
    start_timeout: float = _reloadable(
        300.0, gt=0, description="seconds that a start may make no progress; 1800 for a rank on GPUs"
    )
    shutdown_timeout: float = _reloadable(
        5.0, ge=0, description="seconds for requests to finish at shutdown; 600 with gateway_key"
    )
    watchdog: WatchdogMode = Field(WatchdogMode.SPAWN, description="run a watchdog, use an external one, or use none")
    watchdog_flags: tuple[str, ...] = Field((), description="flags for the spawned `elastic-watchdog run`")
    spare_gpus: int = Field(0, ge=0, le=71, description="idle simulated GPUs with --device cpu")
    gpu_probation: float = _reloadable(2.0, ge=0, description="seconds a GPU must be healthy before a rank uses it")
    state_dir: Path | None = Field(None, description="directory for state that persists across restarts")
    host: str = Field("127.0.0.1", description="address to listen on")
    port: int = Field(8000, ge=0, le=65535, description="port to listen on; 0 picks a free one")
    more_ports: tuple[int, ...] = Field((), description="additional ports to listen on, comma-separated")
    ignore_rank_header: bool = _reloadable(False, description="ignore X-data-parallel-rank when routing")
    runtime_dir: Path = Field(
        default_factory=default_runtime_dir, description="directory for sockets and scratch files"
    )
    api_key: tuple[str, ...] = _reloadable((), repr=False, description="API keys; every request must have one")
    admin_key: SecretStr | None = _reloadable(None, description="key for operations such as scale and drain")
    api_key_file: Path | None = _reloadable(None, description="file with additional API keys, one per line")
    admin_key_file: Path | None = _reloadable(None, description="file with the admin key")
    gateway_key: Path | None = Field(None, description="file with the secret that lets gateways resume streams")
    max_waiting: int = _reloadable(4096, ge=1, description="return 503 while this many requests await a first token")
    queue_timeout: float = _reloadable(600.0, gt=0, description="return 503 if a request would queue more seconds")
    max_body_size: int = _reloadable(64 << 20, ge=1024, description="return 413 for larger request bodies, in bytes")
    max_request_cpu: float = _reloadable(
        20.0, gt=0, description="return 400 if a prompt or grammar takes more seconds of CPU time to process"
    )
    max_request_memory: int | None = _reloadable(
        None,
        ge=64 << 20,
        le=1 << 40,
        description="the same for bytes of memory; default: 640 MiB, more for contexts over 512k",
    )
    experimental: bool = Field(False, description="allow configurations that are not yet tested on GPUs")
    kv_pool_size: KvPoolMode | float = Field(
        KvPoolMode.AUTO, description="GiB of host memory per rank for KV blocks that outlive it; auto: off on GPUs"
    )
    hosts_listen: str | None = Field(None, description="ADDRESS:PORT on which worker nodes join; enables multi-node")
    hosts_key: Path | None = Field(None, validate_default=True, description="key file that authenticates the nodes")
    local_ranks: int | None = Field(
        None, ge=0, le=MAX_RANKS, description="multi-node: rank capacity of this node; 0 needs no GPU"
    )
    ranks_per_host: int | None = Field(
        None, ge=1, le=MAX_RANKS, description="multi-node: rank capacity of each worker node; default: --local-ranks"
    )
    survive_hosts: int | None = Field(None, ge=1, description="size slots to survive the loss of K nodes")
    agents: AgentLauncher | None = Field(None, description="start the worker nodes' agents on a Ray cluster")
    accelerator_type: str | None = Field(None, min_length=1, description="Ray's GPU type for the agents, such as H100")
    head_timeout: float = Field(900.0, ge=0, description="seconds that worker nodes keep their ranks without a head")
    leader_lease: str | None = Field(None, description="Kubernetes Lease that elects one of several heads")
    commit_lease: str | None = Field(
        None, min_length=1, description="Kubernetes Lease through which replicas agree on the model's commit"
    )
    evict_workers: str | None = Field(
        None, min_length=1, description="label selector of the worker pods, to evict one that has lost a GPU"
    )
    health_port: int | None = Field(None, ge=1, le=65535, description="multi-node: port for the probes of this node")
    ssl_certfile: Path | None = Field(None, description="TLS certificate file, with its chain")
    ssl_keyfile: Path | None = Field(None, description="TLS private key file")
    ssl_ca_certs: Path | None = Field(None, description="CA file for verifying client certificates")
    ssl_cert_reqs: int = Field(0, ge=0, le=2, description="client certificates: 0 none, 1 optional, 2 required")
    ssl_ciphers: str | None = Field(None, description="TLS ciphers, in OpenSSL's format")
    enable_ssl_refresh: bool = Field(False, description="reload the certificate, key and CA files when they change")
    log_level: str = _reloadable("info", description="debug, info, warning, error or critical")
    log_format: LogFormat | None = Field(None, description="default: text on a terminal, else JSON lines")
    engine_flags: tuple[str, ...] = Field((), description="additional vLLM flags, as on a command line")
    vllm: dict[str, Any] = Field(default_factory=dict, repr=False, description="vLLM flags by name, in the file only")

    @field_validator(
        "device", "autoscale", "restore", "respread", "host_expert_copies", "integrity_checks", "watchdog", "agents",
        "log_format", mode="before",
    )  # fmt: skip
    @classmethod
    def _lowercase(cls, value: Any) -> Any:
        return value.lower() if isinstance(value, str) else value

    @field_validator("*", mode="before")
    @classmethod
    def _parse_numbers(cls, value: Any, info: ValidationInfo) -> Any:
        """Read numbers in the same way from all sources. All float settings are durations."""
        annotation = cls.model_fields[str(info.field_name)].annotation
        if annotation == tuple[int, ...]:
            items = value.split(",") if isinstance(value, str) else value
            return tuple(map(_to_number, items)) if isinstance(items, list | tuple) else items
        if annotation in (float, float | None):
            number = _to_number(value)
            return min(number, FOREVER_S) if isinstance(number, int | float) else number
        return _to_number(value) if int in (annotation, *get_args(annotation)) else value

    @field_validator("kv_pool_size", mode="before")
    @classmethod
    def _parse_kv_pool_size(cls, value: Any) -> KvPoolMode | float:
        return parse_kv_pool_size(value)

    @field_validator("kv_pool_size")
    @classmethod
    def _check_kv_pool_size(cls, value: KvPoolMode | float, info: ValidationInfo) -> KvPoolMode | float:
        if isinstance(value, float) and info.data.get("device") is Device.CUDA and not info.data.get("experimental"):
            raise ValueError("the KV pool is untested on GPUs, and requires --experimental there")
        return value

    @field_validator("host")
    @classmethod
    def _check_host(cls, value: str) -> str:
        """Strip the brackets of an IPv6 literal, and reject URLs and ports."""
        address = value[1:-1] if value.startswith("[") and value.endswith("]") else value
        if re.search(r"[]/[]", address) or address.count(":") == 1:
            raise ValueError("expected the address of an interface or a host name only; set the port with --port")
        return address

    @field_validator("more_ports")
    @classmethod
    def _check_more_ports(cls, value: tuple[int, ...], info: ValidationInfo) -> tuple[int, ...]:
        if not all(map(is_port, value)):
            raise ValueError("expected ports from 1 to 65535")
        if len({*value, info.data.get("port")}) <= len(value):
            raise ValueError("the ports must differ from each other and from --port")
        return value

    @field_validator("hosts_listen")
    @classmethod
    def _check_hosts_listen(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is None:
            return None
        split_address(value)
        if info.data.get("watchdog") is WatchdogMode.OFF:
            raise ValueError("cannot be combined with --watchdog off: the watchdog determines the usable GPUs")
        return value

    @field_validator("hosts_key")
    @classmethod
    def _check_hosts_key(cls, value: Path | None, info: ValidationInfo) -> Path | None:
        if value is None and info.data.get("hosts_listen") is not None:
            raise ValueError("--hosts-listen requires this key, which authenticates joining nodes. See docs/hosts.md")
        return value

    @field_validator("ranks_per_host", "leader_lease", "evict_workers", "health_port")
    @classmethod
    def _require_hosts_listen(cls, value: int | str | None, info: ValidationInfo) -> int | str | None:
        if value is not None and info.data.get("hosts_listen") is None:
            raise ValueError("requires --hosts-listen, on which worker nodes join")
        return value

    @field_validator("local_ranks")
    @classmethod
    def _check_local_ranks(cls, value: int | None, info: ValidationInfo) -> int | None:
        if value == 0 and info.data.get("hosts_listen") is None:
            raise ValueError("a head without ranks requires --hosts-listen, on which worker nodes join")
        return value

    @field_validator("survive_hosts")
    @classmethod
    def _check_survive_hosts(cls, value: int | None, info: ValidationInfo) -> int | None:
        if value is None:
            return None
        if not (node_size := _ranks_per_node(info.data)):
            raise ValueError("requires --hosts-listen, and the size of a node in --local-ranks or --ranks-per-host")
        if info.data.get("survive_losses") is not None:
            raise ValueError("cannot be combined with --survive-losses, which sets the same redundancy in ranks")
        largest = max(node_size, info.data.get("local_ranks") or 0)
        limit = (info.data.get("data_parallel_size", MAX_RANKS) - 1) // largest
        if value > limit:
            raise ValueError(f"at most {limit} nodes can be lost with this --data-parallel-size")
        return value

    @field_validator("agents")
    @classmethod
    def _check_agents(cls, value: AgentLauncher | None, info: ValidationInfo) -> AgentLauncher | None:
        if value is not None and (info.data.get("hosts_listen") or "").startswith(f"{ANY_ADDRESS}:"):
            raise ValueError(f"its agents connect to --hosts-listen, so give an address or a name, not {ANY_ADDRESS}")
        if value is not None and not _ranks_per_node(info.data):
            raise ValueError("requires --hosts-listen, and each agent's ranks in --local-ranks or --ranks-per-host")
        return value

    @field_validator("accelerator_type")
    @classmethod
    def _check_accelerator_type(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is not None and info.data.get("agents") is None:
            raise ValueError("requires --agents ray")
        return value

    @field_validator("leader_lease")
    @classmethod
    def _check_leader_lease(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is None:
            return None
        if not re.fullmatch(r"[a-z0-9]([-a-z0-9.]{0,61}[a-z0-9])?", value):  # it is also the value of pod labels
            raise ValueError("expected at most 63 lowercase letters, digits, dashes and dots")
        if info.data.get("agents") is not None:
            raise ValueError("cannot be combined with --agents ray, whose agents exit with their head")
        if info.data.get("local_ranks") != 0:
            raise ValueError("requires --local-ranks 0, because a standby's GPUs would be idle")
        return value

    @field_validator("health_port")
    @classmethod
    def _check_health_port(cls, value: int | None, info: ValidationInfo) -> int | None:
        if value is not None and value in (info.data.get("port"), *info.data.get("more_ports", ())):
            raise ValueError("must differ from --port and --more-ports")
        return value

    @field_validator("ssl_keyfile", "ssl_ca_certs", "ssl_cert_reqs")
    @classmethod
    def _require_certfile(cls, value: Path | int | None, info: ValidationInfo) -> Path | int | None:
        if value and info.data.get("ssl_certfile") is None:
            raise ValueError("requires --ssl-certfile, without which TLS is disabled")
        return value

    @field_validator("log_level")
    @classmethod
    def _check_log_level(cls, value: str) -> str:
        if value.lower() not in LOG_LEVELS:
            raise ValueError("expected debug, info, warning, error or critical")
        return value.lower()

    @field_validator("api_key", mode="before")
    @classmethod
    def _split_keys(cls, value: Any) -> Any:
        """Split the comma-separated form that the environment variable uses."""
        if not isinstance(value, str):
            return value
        if not (keys := tuple(filter(None, value.split(",")))):
            raise ValueError("contains no key")
        return keys

    @field_validator("api_key")
    @classmethod
    def _check_api_keys(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        if not all(map(_is_header_safe, value)):
            raise ValueError("each key must consist of one or more printable ASCII characters, without spaces")
        return value

    @field_validator("max_ranks")
    @classmethod
    def _check_max_ranks(cls, value: int | None, info: ValidationInfo) -> int | None:
        ranks = info.data.get("data_parallel_size", 1)
        if value is not None and value < ranks:
            raise ValueError(f"must be at least --data-parallel-size ({ranks})")
        return value

    @field_validator("admin_key")
    @classmethod
    def _check_admin_key(cls, value: SecretStr | None, info: ValidationInfo) -> SecretStr | None:
        """Reject an empty key too: whoever sets one intends to protect the control routes."""
        key = value.get_secret_value() if value is not None else None
        if key is not None and not _is_header_safe(key):
            raise ValueError("the key must consist of one or more printable ASCII characters, without spaces")
        if key in info.data.get("api_key", ()):
            raise ValueError("must differ from the API keys, whose holders would otherwise be admins")
        return value

    @field_validator("engine_flags", "watchdog_flags", mode="before")
    @classmethod
    def _split_flags(cls, value: Any) -> Any:
        return tuple(shlex.split(value)) if isinstance(value, str) else value

    @field_validator("watchdog_flags")
    @classmethod
    def _check_watchdog_flags(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        if value and info.data.get("watchdog") is WatchdogMode.EXTERNAL:
            raise ValueError(
                "has no effect with --watchdog external: pass the flags to that watchdog (under systemd, as "
                "WATCHDOG_FLAGS in watchdog.env)"
            )
        return value

    @model_validator(mode="before")
    @classmethod
    def _wait_for_gateways(cls, values: dict[str, Any]) -> dict[str, Any]:
        """Behind a gateway, only the responses that no other daemon can continue delay a stop."""
        return {"shutdown_timeout": GATEWAY_SHUTDOWN_TIMEOUT_S, **values} if values.get("gateway_key") else values

    @model_validator(mode="after")
    def _check_autoscale(self) -> Self:
        if self.autoscale is AutoscaleMode.OFF:
            for name, field in type(self).model_fields.items():
                if name.startswith("autoscale_") and getattr(self, name) != field.default:
                    raise SettingConflictError(name, "requires --autoscale on or --autoscale advise")
            return self
        ranks, low, high = self.data_parallel_size, self.effective_min_ranks, self.effective_max_ranks
        reserve = self.losses_at_min_ranks
        if low > ranks:
            reason = f"must be at most the initial size, --data-parallel-size {ranks}"
            raise SettingConflictError("autoscale_min_ranks", f"{reason}; use {self._flags_for_minimum(low)}")
        if reserve >= low:
            name, per_loss = ("survive_hosts", self._largest_node) if self.survive_hosts else ("survive_losses", 1)
            fix = self._flags_for_minimum(reserve + 1)
            if (fewer := (low - 1) // per_loss) or not self.survive_hosts:
                fix += f", or {to_flag(name)} {fewer}"
            raise SettingConflictError(name, f"a minimum of {low} ranks cannot survive losing {reserve}; use {fix}")
        if low == high:
            least = reserve + 1 if self.survive_losses is not None or self.survive_hosts else 1
            lower = f", or --autoscale-min-ranks {low - 1}" if least < low else ""
            reason = f"the minimum and maximum size are both {low}; use --max-ranks {low + 1} or more{lower}"
            raise SettingConflictError("autoscale", reason)
        return self

    def _flags_for_minimum(self, ranks: int) -> str:
        """Return the flags that make `ranks` a valid minimum."""
        initial = f" --data-parallel-size {ranks}" if ranks > self.data_parallel_size else ""
        largest = f" --max-ranks {ranks + 1}" if ranks >= self.effective_max_ranks else ""
        return f"--autoscale-min-ranks {ranks}{initial}{largest}"

    def check_autoscale_slots(self, experts: int, slots: int) -> None:
        """Raise ConfigError if `slots` per rank are too few at the minimum size, as vLLM's own flag can make them."""
        low, reserve = self.effective_min_ranks, self.losses_at_min_ranks
        if self.autoscale is AutoscaleMode.OFF or slots * (low - reserve) >= experts:
            return
        needed, workable = math.ceil(experts / (low - reserve)), math.ceil(experts / slots) + reserve
        highest_minimum = min(self.data_parallel_size, self.effective_max_ranks - 1)
        higher = f", or use --autoscale-min-ranks {workable}" if workable <= highest_minimum else ""
        raise ConfigError(
            f"--eplb-config num_redundant_experts: with {slots} expert slots per rank, a minimum of {low} ranks cannot "
            f"hold {experts} experts after losing {reserve}; remove it, or set it to "
            f"{needed * self.data_parallel_size - experts} or more{higher}"
        )

    @property
    def tls(self) -> TlsConfig | None:
        if self.ssl_certfile is None:
            return None
        keyfile, ca_certs = (str(path) if path else None for path in (self.ssl_keyfile, self.ssl_ca_certs))
        return TlsConfig(str(self.ssl_certfile), keyfile, ca_certs, self.ssl_cert_reqs, self.ssl_ciphers)

    @property
    def simulated_state_dir(self) -> Path:
        """The state directory with simulated GPUs, which belong to the runtime directory."""
        return self.runtime_dir / "state"

    @property
    def effective_state_dir(self) -> Path:
        """The directory for state that persists across restarts."""
        from watchdog.policy.state import default_state_dir  # most commands do not need the policy package

        if self.state_dir is not None:
            return self.state_dir
        return self.simulated_state_dir if self.device is Device.CPU else default_state_dir(self.runtime_dir)

    @property
    def watchdog_options(self) -> tuple[str, ...]:
        """The arguments of `elastic-watchdog run`. The user's come last and take precedence."""
        simulated = self.device is Device.CPU
        state_dir = self.state_dir or (self.simulated_state_dir if simulated else None)
        state_flags = ("--state-dir", str(state_dir)) if state_dir is not None else ()
        gpu_flags = ("--no-gpus",) if self.local_ranks == 0 else ("--simulated",) if simulated else ()
        return (*state_flags, *gpu_flags, *self.watchdog_flags)

    @property
    def effective_max_ranks(self) -> int:
        """The scaling limit. By default it is the initial size plus the capacity of spare simulated GPUs."""
        spare = self.spare_gpus * self.ranks_per_gpu if self.device is Device.CPU else 0
        return self.max_ranks or self.data_parallel_size + spare

    @property
    def rank_start_timeout(self) -> float:
        is_default = "start_timeout" not in self.model_fields_set
        return GPU_RANK_START_TIMEOUT_S if is_default and self.device is Device.CUDA else self.start_timeout

    @property
    def effective_min_ranks(self) -> int:
        """The size below which autoscaling never goes. By default it is the initial size."""
        return self.autoscale_min_ranks or self.data_parallel_size

    @property
    def host_copies_enabled(self) -> bool:
        """True if experts may be copied to host memory, and the checkpoint is kept in the page cache for the rest."""
        return self.host_expert_copies is HostExpertCopies.AUTO

    @property
    def host_copies_for_peers(self) -> bool:
        """True if ranks copy experts to host memory for their peers to load."""
        return self.host_copies_enabled and self.effective_max_ranks > 1

    @property
    def integrity_checks_enabled(self) -> bool:
        return self.integrity_checks is not IntegrityChecks.OFF

    @property
    def kv_pool_bytes(self) -> int:
        """The explicit size of the KV pool per rank, or 0."""
        return 0 if isinstance(self.kv_pool_size, KvPoolMode) else int(self.kv_pool_size * (1 << 30))

    @property
    def kv_pool_off_reason(self) -> str:
        """Why these settings rule out the KV pool, if they do."""
        if self.kv_pool_size is not KvPoolMode.AUTO:
            return "" if self.kv_pool_bytes else "--kv-pool-size is off"
        if self.device is Device.CUDA:
            return "on GPUs it requires --kv-pool-size GIB and --experimental"
        return "no other rank could take over a request" if self.effective_max_ranks == 1 else ""

    @property
    def uses_bundled_model(self) -> bool:
        return self.model is None

    @property
    def ranks_per_node(self) -> int | None:
        """The rank capacity of a worker node, if it is known."""
        return _ranks_per_node(dict(self))

    @property
    def _largest_node(self) -> int:
        return max(self.ranks_per_node or 0, self.local_ranks or 0)

    @property
    def losses_at_min_ranks(self) -> int:
        """The simultaneous rank losses that a group of `effective_min_ranks` survives."""
        if self.survive_losses is not None:
            return self.survive_losses
        if self.survive_hosts is not None:
            return self.survive_hosts * self._largest_node
        return min(BUNDLED_SURVIVE_LOSSES if self.uses_bundled_model else 1, self.effective_min_ranks - 1)

    @property
    def losses_to_survive(self) -> int:
        """The ranks that the initial group can do without, which sizes the expert slots.

        The slots are the same with `--autoscale advise`, so that an operator or an external scaler can follow it.
        """
        return self.losses_at_min_ranks + self.data_parallel_size - self.effective_min_ranks

    @property
    def vllm_flags(self) -> tuple[str, ...]:
        """The command line for vLLM's parser. Later flags take precedence: defaults, `[vllm]`, `engine_flags`."""
        _, flags = partition_flags((*table_to_flags(self.vllm), *self.engine_flags), {"--model", *self._consumed_flags})
        if self.uses_bundled_model:
            # The flags of a `--config` file go first, so they could not override these defaults.
            config_flag, _ = partition_flags(flags, {CONFIG_FLAG})
            defaults = ("--served-model-name", BUNDLED_NAME, *BUNDLED_FLAGS)
            _, defaults_kept = partition_flags(defaults, {f for f in defaults[::2] if peek_flag(config_flag, f)})
            return ("--model", str(BUNDLED_MODEL), *defaults_kept, *flags)
        return ("--model", str(self.model), *flags)

    @property
    def consumed_flags(self) -> frozenset[str]:
        return self._consumed_flags

    @property
    def gateway_secret(self) -> str | None:
        """The content of `gateway_key` at startup."""
        return None if self._gateway_secret is None else self._gateway_secret.get_secret_value()

    def with_gateway_secret(self, secret: str | None) -> Settings:
        settings = self.model_copy()
        settings._gateway_secret = None if secret is None else SecretStr(secret)
        return settings

    def with_consumed_flags(self, flags: frozenset[str]) -> Settings:
        """Return a copy that withholds `flags` from vLLM. They stay in their fields, so a reload detects changes."""
        settings = self.model_copy()
        settings._consumed_flags = flags
        return settings
