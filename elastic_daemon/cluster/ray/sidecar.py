"""The configuration and command of the process that keeps agents running on Ray. It does not import Ray."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

from pydantic import BaseModel

from elastic_daemon.cluster.ray.discovery import RESOURCES
from elastic_daemon.errors import ConfigError
from elastic_daemon.settings.early_flags import peek_tp_size
from elastic_daemon.settings.schema import AutoscaleMode, Device, Settings
from watchdog.system.child import Child, RestartPolicy

SIDECAR_POLICY = RestartPolicy(backoff_s=(0.0, 5.0), window_s=10.0, spawn_retry_s=5.0)


class AgentPoolConfig(BaseModel, frozen=True):
    head_address: str
    key_path: Path
    device: Device
    ranks_per_node: int
    local_ranks: int
    max_ranks: int
    watchdog_flags: tuple[str, ...] = ()
    units_per_rank: int = 1  # of `resource`
    accelerator_type: str | None = None
    runtime_dir: Path | None = None
    initial_ranks: int | None = None  # what to book at first, if not `max_ranks`

    @classmethod
    def from_settings(cls, settings: Settings) -> AgentPoolConfig:
        assert settings.hosts_listen and settings.hosts_key and settings.ranks_per_node, "validated by Settings"
        return cls(
            head_address=settings.hosts_listen,
            key_path=settings.hosts_key.absolute(),
            device=settings.device,
            ranks_per_node=settings.ranks_per_node,
            local_ranks=settings.ranks_per_node if settings.local_ranks is None else settings.local_ranks,
            max_ranks=settings.effective_max_ranks,
            watchdog_flags=settings.watchdog_flags,
            units_per_rank=peek_tp_size(settings.vllm_flags) if settings.device is Device.CUDA else 1,
            accelerator_type=settings.accelerator_type,
            runtime_dir=settings.runtime_dir.absolute(),
            initial_ranks=settings.data_parallel_size if settings.autoscale is AutoscaleMode.ON else None,
        )

    @property
    def resource(self) -> str:
        return RESOURCES[self.device]

    @property
    def units_per_node(self) -> int:
        return self.ranks_per_node * self.units_per_rank

    @property
    def requirement(self) -> str:
        accelerator = f" and accelerator type {self.accelerator_type}" if self.accelerator_type else ""
        return f"{self.units_per_node} free {self.resource}s{accelerator}"


def make_ray_sidecar(settings: Settings) -> Child[subprocess.Popen[bytes]] | None:
    """Return the sidecar that starts agents on Ray, if one is configured. Raises ConfigError."""
    if settings.agents is None:
        return None
    try:
        distribution("ray")  # importing it would take a second
    except PackageNotFoundError as error:
        raise ConfigError("--agents ray requires Ray: pip install 'elastic-ep-daemon[ray]'") from error
    from elastic_daemon.cluster.certificates import CertificateAuthority

    config = AgentPoolConfig.from_settings(settings)
    CertificateAuthority(config.key_path)  # fails early if the key cannot sign certificates
    command = (sys.executable, "-m", "elastic_daemon.cluster.ray", str(os.getpid()), config.model_dump_json())
    return Child(lambda: subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True), SIDECAR_POLICY)
