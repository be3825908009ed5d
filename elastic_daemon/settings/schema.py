"""Settings of the daemon. `sources` reads them."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
from enum import StrEnum
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict, Field, SecretStr, ValidationInfo, field_validator

from elastic_daemon.settings.early_flags import partition_flags
from elastic_daemon.settings.resolve import table_to_flags
from elastic_daemon.settings.tls import TlsConfig
from watchdog.system.runtime_dir import default_runtime_dir

BUNDLED_MODEL = Path(__file__).parents[1] / "models" / "tiny_moe"
BUNDLED_NAME = "tiny-moe"
BUNDLED_FLAGS = ("--dtype", "float32", "--kv-cache-memory-bytes", str(64 << 20))
BUNDLED_SURVIVE_LOSSES = 2

MAX_RANKS = 1024

FOREVER_S = 1e9
"""Stands for a duration of `inf`, which neither JSON nor a timer can hold: 31 years."""

SECRET_SETTINGS = ("api_key", "admin_key")
"""Settings whose values no message shows."""

SECURITY_SETTINGS = frozenset({"api_key", "admin_key", "api_key_file", "admin_key_file", "ssl_certfile", "ssl_keyfile",
                    "ssl_ca_certs", "ssl_cert_reqs"})  # fmt: skip
"""Settings that keep others out. An empty variable for one is an error: to ignore it would let everybody in."""

FLAG_SETTINGS = ("engine_flags", "watchdog_flags", "vllm")
"""Settings that carry flags of others. A value that cannot be read cannot be masked: no message shows it either."""


class Device(StrEnum):
    CPU = "cpu"
    CUDA = "cuda"


def default_device() -> Device:
    """What the installed vLLM computes on. Its build for CPUs is a package of another name, or a local version."""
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


class RespreadMode(StrEnum):
    AUTO = "auto"
    OFF = "off"


class WatchdogMode(StrEnum):
    """Who starts the watchdog."""

    SPAWN = "spawn"
    EXTERNAL = "external"
    OFF = "off"


class AgentLauncher(StrEnum):
    """Who starts the agents of further hosts, if that is not somebody else's business."""

    RAY = "ray"


class LogFormat(StrEnum):
    JSON = "json"
    TEXT = "text"
    JOURNAL = "journal"


LOG_LEVELS = frozenset({"debug", "info", "warning", "error", "critical", "warn", "fatal", "notset"})
"""Python's own, with its aliases. Libraries add theirs (uvicorn `trace`), which other processes of ours do not know."""


def _is_header_safe(key: str) -> bool:
    """In a header, as it is."""
    return bool(key) and all("!" <= character <= "~" for character in key)


RELOADABLE: dict[str, Any] = {"reloadable": True}
"""Marks a setting that a reload applies; all others wait for a restart."""


class Settings(BaseModel):
    """Everything the supervisor needs to know. `engine_flags` go to vLLM after those of `vllm`."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    _consumed_flags: frozenset[str] = frozenset()

    model: str | None = Field(None, description="a directory or hub id; without one the bundled tiny-moe")
    data_parallel_size: int = Field(
        4, ge=1, le=MAX_RANKS, description="ranks to serve with; fewer by default where GPUs have no room for 4"
    )
    max_ranks: int | None = Field(
        None, ge=1, le=MAX_RANKS, description="most ranks that can be scaled up to; without it those to serve with"
    )
    reset_target: bool = Field(False, description="forget the number of ranks that was scaled to before this start")
    device: Device = Field(default_factory=default_device, description="what the ranks compute on")
    ranks_per_gpu: int = Field(1, ge=1, le=8, description="ranks that share a GPU, to test without many")
    survive_losses: int | None = Field(
        None, ge=0, description="size slots so that any N-K ranks hold every expert; without it 1 (tiny-moe: 2)"
    )
    restore: RestoreMode = Field(
        RestoreMode.AUTO, description="start lost ranks again and let them rejoin", json_schema_extra=RELOADABLE
    )
    respread: RespreadMode = Field(
        RespreadMode.AUTO,
        description="spread copies of experts anew after each change of the group",
        json_schema_extra=RELOADABLE,
    )
    host_expert_copies: HostExpertCopies = Field(
        HostExpertCopies.AUTO,
        description="keep experts that a single rank holds in host memory, or else the checkpoint",
    )
    hold_timeout: float = Field(
        60.0, ge=0, description="hold requests this many seconds while nothing is served", json_schema_extra=RELOADABLE
    )
    start_timeout: float = Field(
        300.0,
        gt=0,
        description="give up a rank that gets no further in its start for this many seconds",
        json_schema_extra=RELOADABLE,
    )
    shutdown_timeout: float = Field(
        5.0, ge=0, description="let requests finish for this many seconds", json_schema_extra=RELOADABLE
    )
    watchdog: WatchdogMode = Field(
        WatchdogMode.SPAWN, description="start and tend a watchdog, expect one that others start, or do without"
    )
    watchdog_flags: tuple[str, ...] = Field((), description="flags for the `elastic-watchdog run` that it starts")
    spare_gpus: int = Field(0, ge=0, le=71, description="idle simulated GPUs on --device cpu")
    gpu_probation: float = Field(
        2.0,
        ge=0,
        description="a GPU must be healthy this many seconds before a rank starts on it",
        json_schema_extra=RELOADABLE,
    )
    state_dir: Path | None = Field(None, description="where what is remembered over restarts is kept")
    host: str = Field("127.0.0.1", description="address to listen on")
    port: int = Field(8000, ge=0, le=65535, description="port to listen on; 0: any free one")
    more_ports: tuple[int, ...] = Field((), description="further ports to answer on, separated by commas")
    ignore_rank_header: bool = Field(
        False,
        description="choose a rank by load alone, whatever X-data-parallel-rank says",
        json_schema_extra=RELOADABLE,
    )
    runtime_dir: Path = Field(
        default_factory=default_runtime_dir, description="directory for sockets and scratch files"
    )
    api_key: tuple[str, ...] = Field(
        (), repr=False, description="keys, one of which every request must have", json_schema_extra=RELOADABLE
    )
    admin_key: SecretStr | None = Field(
        None, description="key for orders: scaling, draining and such", json_schema_extra=RELOADABLE
    )
    api_key_file: Path | None = Field(
        None, description="a file with more such keys, one a line", json_schema_extra=RELOADABLE
    )
    admin_key_file: Path | None = Field(None, description="a file with the admin key", json_schema_extra=RELOADABLE)
    max_waiting: int = Field(
        4096,
        ge=1,
        description="refuse requests (503) while this many wait for their answer to begin",
        json_schema_extra=RELOADABLE,
    )
    queue_timeout: float = Field(
        600.0,
        gt=0,
        description="refuse a request (503) that would wait longer than this many seconds",
        json_schema_extra=RELOADABLE,
    )
    max_body_size: int = Field(
        64 << 20, ge=1024, description="refuse larger bodies (413), in bytes", json_schema_extra=RELOADABLE
    )
    experimental: bool = Field(False, description="take what has not been proven on GPUs yet, instead of refusing it")
    hosts_listen: str | None = Field(
        None, description="ADDRESS:PORT where agents of other hosts join; without it ranks are on this host only"
    )
    hosts_key: Path | None = Field(
        None, validate_default=True, description="file by which the hosts of a daemon know each other"
    )
    local_ranks: int | None = Field(
        None, ge=1, le=MAX_RANKS, description="how many ranks this host has room for, where there are further ones"
    )
    survive_hosts: int | None = Field(
        None, ge=1, description="size slots so that the others hold every expert when K hosts are lost"
    )
    agents: AgentLauncher | None = Field(
        None, description="start the agents of further hosts too, on nodes of a Ray cluster; without it others do"
    )
    ssl_certfile: Path | None = Field(None, description="serve with TLS: file with the certificate, and its chain")
    ssl_keyfile: Path | None = Field(None, description="serve with TLS: file with the private key")
    ssl_ca_certs: Path | None = Field(None, description="file with the authorities of clients' certificates")
    ssl_cert_reqs: int = Field(
        0, ge=0, le=2, description="clients' certificates: 0 not asked for, 1 checked, 2 required"
    )
    ssl_ciphers: str | None = Field(None, description="TLS ciphers, as OpenSSL names them")
    enable_ssl_refresh: bool = Field(False, description="read certificate, key and authorities anew when they change")
    log_level: str = Field("info", description="debug, info, warning, error or critical", json_schema_extra=RELOADABLE)
    log_format: LogFormat | None = Field(None, description="without it: text on a terminal, else JSON lines")
    engine_flags: tuple[str, ...] = Field((), description="further flags for vLLM, as on a command line")
    vllm: dict[str, Any] = Field(
        default_factory=dict, repr=False, description="flags for vLLM by name: a table of the file"
    )

    @field_validator(
        "device", "restore", "respread", "host_expert_copies", "watchdog", "agents", "log_format", mode="before"
    )
    @classmethod
    def _lowercase(cls, value: Any) -> Any:
        return value.lower() if isinstance(value, str) else value

    @field_validator(
        "hold_timeout", "start_timeout", "shutdown_timeout", "queue_timeout", "gpu_probation", mode="before"
    )
    @classmethod
    def _clamp_duration(cls, value: Any) -> Any:
        with contextlib.suppress(TypeError, ValueError, OverflowError):  # the field says what is wrong with it
            if float(value) > FOREVER_S:
                return FOREVER_S
        return value

    @field_validator("host")
    @classmethod
    def _check_host(cls, value: str) -> str:
        """Without the brackets of a URL."""
        address = value[1:-1] if value.startswith("[") and value.endswith("]") else value
        if re.search(r"[]/[]", address) or address.count(":") == 1:
            raise ValueError("expected the address of an interface, or a name, and nothing else; --port has the port")
        return address

    @field_validator("more_ports", mode="before")
    @classmethod
    def _split_ports(cls, value: Any) -> Any:
        return tuple(value.split(",")) if isinstance(value, str) else value

    @field_validator("more_ports")
    @classmethod
    def _check_more_ports(cls, value: tuple[int, ...], info: ValidationInfo) -> tuple[int, ...]:
        if not all(0 < port < 1 << 16 for port in value):
            raise ValueError("expected ports, 1 to 65535")
        if len({*value, info.data.get("port")}) <= len(value):
            raise ValueError("each port once, and not that of --port")
        return value

    @field_validator("hosts_listen")
    @classmethod
    def _check_hosts_listen(cls, value: str | None, info: ValidationInfo) -> str | None:
        if value is None:
            return None
        address, _, port = value.rpartition(":")
        if not re.fullmatch(r"[0-9.]+", address) or not port.isdecimal() or not 0 < int(port) < 1 << 16:
            raise ValueError("expected the IPv4 address of an interface and a port, such as 10.0.0.1:7700")
        if info.data.get("watchdog") is WatchdogMode.OFF:
            raise ValueError("it takes the watchdog, which knows what ranks can run on")
        return value

    @field_validator("hosts_key")
    @classmethod
    def _check_hosts_key(cls, value: Path | None, info: ValidationInfo) -> Path | None:
        if value is None and info.data.get("hosts_listen") is not None:
            raise ValueError("who may join? Make a key for the hosts: docs/hosts.md")
        return value

    @field_validator("survive_hosts")
    @classmethod
    def _check_survive_hosts(cls, value: int | None, info: ValidationInfo) -> int | None:
        if value is None:
            return None
        if info.data.get("hosts_listen") is None or info.data.get("local_ranks") is None:
            raise ValueError("it counts hosts with as many ranks as this one: give --hosts-listen and --local-ranks")
        if info.data.get("survive_losses") is not None:
            raise ValueError("--survive-losses says the same, in ranks: leave one of them out")
        most = (info.data.get("data_parallel_size", MAX_RANKS) - 1) // info.data["local_ranks"]
        if value > most:
            raise ValueError(f"with so many ranks in all, no more than {most} can be lost")
        return value

    @field_validator("agents")
    @classmethod
    def _check_agents(cls, value: AgentLauncher | None, info: ValidationInfo) -> AgentLauncher | None:
        if value is not None and (info.data.get("hosts_listen") is None or info.data.get("local_ranks") is None):
            raise ValueError(
                "agents need to know where to join, and get as many ranks as this host: give --hosts-listen and "
                "--local-ranks"
            )
        return value

    @field_validator("ssl_keyfile", "ssl_ca_certs", "ssl_cert_reqs")
    @classmethod
    def _require_certfile(cls, value: Path | int | None, info: ValidationInfo) -> Path | int | None:
        if value and info.data.get("ssl_certfile") is None:
            raise ValueError("without the daemon's certificate nothing is encrypted or checked: give --ssl-certfile")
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
        """The environment gives several keys separated by commas."""
        if not isinstance(value, str):
            return value
        if not (keys := tuple(filter(None, value.split(",")))):
            raise ValueError("there is no key in it")
        return keys

    @field_validator("api_key")
    @classmethod
    def _check_api_keys(cls, value: tuple[str, ...]) -> tuple[str, ...]:
        if not all(map(_is_header_safe, value)):
            raise ValueError("expected printable ASCII characters without spaces, one at least, in each key")
        return value

    @field_validator("max_ranks")
    @classmethod
    def _check_max_ranks(cls, value: int | None, info: ValidationInfo) -> int | None:
        ranks = info.data.get("data_parallel_size", 1)
        if value is not None and value < ranks:
            raise ValueError(f"fewer than the {ranks} ranks of --data-parallel-size")
        return value

    @field_validator("admin_key")
    @classmethod
    def _check_admin_key(cls, value: SecretStr | None, info: ValidationInfo) -> SecretStr | None:
        """An empty key is an error: whoever sets one wants to close the control routes."""
        key = value.get_secret_value() if value is not None else None
        if key is not None and not _is_header_safe(key):
            raise ValueError("expected printable ASCII characters without spaces, one at least")
        if key in info.data.get("api_key", ()):
            raise ValueError("it must not be an API key too: those who have that one would be admins")
        return value

    @field_validator("engine_flags", "watchdog_flags", mode="before")
    @classmethod
    def _split_flags(cls, value: Any) -> Any:
        """One text is taken as a command line."""
        return tuple(shlex.split(value)) if isinstance(value, str) else value

    @field_validator("watchdog_flags")
    @classmethod
    def _check_watchdog_flags(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        """Who starts another one gives it its flags: here they would be lost without a word."""
        if value and info.data.get("watchdog") is WatchdogMode.EXTERNAL:
            raise ValueError(
                "of no use with --watchdog external: give them where that one is started, as WATCHDOG_FLAGS in "
                "watchdog.env under systemd"
            )
        return value

    @property
    def tls(self) -> TlsConfig | None:
        if self.ssl_certfile is None:
            return None
        key, authorities = (str(path) if path else None for path in (self.ssl_keyfile, self.ssl_ca_certs))
        return TlsConfig(str(self.ssl_certfile), key, authorities, self.ssl_cert_reqs, self.ssl_ciphers)

    @property
    def simulated_state_dir(self) -> Path:
        """Simulated GPUs belong to the runtime directory, and so does what is remembered of them."""
        return self.runtime_dir / "state"

    @property
    def effective_state_dir(self) -> Path:
        """Where what must outlive a restart of the daemon is kept."""
        # Not at the top: where another package `watchdog` is in the way, `serve` says so.
        from watchdog.policy.state import default_state_dir

        if self.state_dir is not None:
            return self.state_dir
        return self.simulated_state_dir if self.device is Device.CPU else default_state_dir(self.runtime_dir)

    @property
    def watchdog_options(self) -> tuple[str, ...]:
        """Arguments of `elastic-watchdog run`; the user's come last and win."""
        simulated = self.device is Device.CPU
        state_dir = self.state_dir or (self.simulated_state_dir if simulated else None)
        remembered = ("--state-dir", str(state_dir)) if state_dir is not None else ()  # else the watchdog's own default
        return (*remembered, *(("--simulated",) if simulated else ()), *self.watchdog_flags)

    @property
    def effective_max_ranks(self) -> int:
        """What the deployment may be scaled to: without a word about it, what there are simulated GPUs for."""
        spare = self.spare_gpus * self.ranks_per_gpu if self.device is Device.CPU else 0
        return self.max_ranks or self.data_parallel_size + spare

    @property
    def host_copies_enabled(self) -> bool:
        """In host memory. Ranks on several hosts do not find each other's."""
        return self.host_expert_copies is HostExpertCopies.AUTO and self.hosts_listen is None

    @property
    def host_copies_for_peers(self) -> bool:
        """To host memory, for peers."""
        return self.host_copies_enabled and self.effective_max_ranks > 1

    @property
    def caches_checkpoint(self) -> bool:
        """In host memory, for experts that have no copy there."""
        return self.host_expert_copies is HostExpertCopies.AUTO

    @property
    def uses_bundled_model(self) -> bool:
        return self.model is None

    @property
    def losses_to_survive(self) -> int:
        if self.survive_losses is not None:
            return self.survive_losses
        if self.survive_hosts is not None:
            assert self.local_ranks is not None, "the validator sees to that"
            return self.survive_hosts * self.local_ranks
        wanted = BUNDLED_SURVIVE_LOSSES if self.uses_bundled_model else 1
        return min(wanted, self.data_parallel_size - 1)

    @property
    def vllm_flags(self) -> tuple[str, ...]:
        """The flags of vLLM's own server for this deployment; the user's come last and win."""
        _, own = partition_flags((*table_to_flags(self.vllm), *self.engine_flags), {"--model", *self._consumed_flags})
        if self.uses_bundled_model:
            return ("--model", str(BUNDLED_MODEL), "--served-model-name", BUNDLED_NAME, *BUNDLED_FLAGS, *own)
        return ("--model", str(self.model), *own)

    def with_consumed_flags(self, flags: frozenset[str]) -> Settings:
        """These flags of vLLM are not handed on. They stay where they were given, so that a reload sees them change."""
        settings = self.model_copy()
        settings._consumed_flags = flags
        return settings


def api_key_header() -> dict[str, str]:
    """What a client of ours sends to a daemon with keys: the first of `$ELASTIC_API_KEY`, else `$VLLM_API_KEY`."""
    keys = [key for key in os.environ.get("ELASTIC_API_KEY", "").split(",") if key]
    key = keys[0] if keys else os.environ.get("VLLM_API_KEY")
    return {"Authorization": f"Bearer {key}"} if key else {}


def admin_key_header() -> dict[str, str]:
    """What a client of ours sends with an operator's order: `$ELASTIC_ADMIN_KEY`, else what it always sends."""
    key = os.environ.get("ELASTIC_ADMIN_KEY")
    return {"Authorization": f"Bearer {key}"} if key else api_key_header()
