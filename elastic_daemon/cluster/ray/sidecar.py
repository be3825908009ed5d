"""What the master process runs to use Ray: the reservation of its GPUs, and the agent pool. It does not import Ray."""

from __future__ import annotations

import json
import math
import os
import subprocess
import sys
from fractions import Fraction
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

import structlog
from pydantic import BaseModel

from elastic_daemon.cluster.ray.discovery import (
    ANY_CPU,
    RESOURCES,
    VISIBLE_DEVICES_ENV,
    join_gpu_ids,
    list_visible_gpus,
    run_ray_child,
)
from elastic_daemon.errors import ConfigError, StartError
from elastic_daemon.settings.early_flags import peek_tp_size
from elastic_daemon.settings.schema import Device, Settings
from watchdog.system.child import Child, RestartPolicy

log = structlog.get_logger(__name__)

SIDECAR_POLICY = RestartPolicy(backoff_s=(0.0, 5.0), window_s=10.0, spawn_retry_s=5.0)


class AgentPoolConfig(BaseModel, frozen=True):
    head_address: str
    key_path: Path
    device: Device
    ranks_per_node: int
    local_ranks: int
    initial_ranks: int
    max_ranks: int
    head_units: tuple[str, ...] = ()  # the GPUs of `local_ranks`
    watchdog_flags: tuple[str, ...] = ()
    units_per_rank: int = 1  # of `resource`
    accelerator_type: str | None = None
    runtime_dir: Path | None = None

    @classmethod
    def from_settings(cls, settings: Settings) -> AgentPoolConfig:
        """Call this after `reserve_head_gpus`, which limits this process to its GPUs."""
        assert settings.hosts_listen and settings.hosts_key and settings.ranks_per_node, "validated by Settings"
        units, ranks_per_unit = _count_head_units(settings)
        head_units = [ANY_CPU] * units if settings.device is Device.CPU else (list_visible_gpus() or [])[:units]
        return cls(
            head_address=settings.hosts_listen,
            key_path=settings.hosts_key.absolute(),
            device=settings.device,
            ranks_per_node=settings.ranks_per_node,
            local_ranks=int(len(head_units) * ranks_per_unit),
            initial_ranks=settings.data_parallel_size,
            max_ranks=settings.effective_max_ranks,
            head_units=tuple(head_units),
            watchdog_flags=settings.watchdog_flags,
            units_per_rank=peek_tp_size(settings.vllm_flags) if settings.device is Device.CUDA else 1,
            accelerator_type=settings.accelerator_type,
            runtime_dir=settings.runtime_dir.absolute(),
        )

    @property
    def resource(self) -> str:
        return RESOURCES[self.device]


def _count_head_units(settings: Settings) -> tuple[int, Fraction]:
    """Return the units that the head node's ranks need, and the ranks that one unit holds."""
    ranks = (settings.ranks_per_node if settings.local_ranks is None else settings.local_ranks) or 0
    if settings.device is Device.CPU:
        return ranks, Fraction(1)
    ranks_per_unit = Fraction(settings.ranks_per_gpu, peek_tp_size(settings.vllm_flags))
    return math.ceil(ranks / ranks_per_unit), ranks_per_unit


def reserve_head_gpus(settings: Settings) -> None:
    """Take free GPUs of this node from Ray, and hide the others from this process. Raise ConfigError or StartError.

    Call this before any child starts. The GPUs stay reserved until this process exits.
    """
    if settings.agents is None:
        return
    try:
        distribution("ray")  # importing it would take a second
    except PackageNotFoundError as error:
        raise ConfigError("--agents ray requires Ray: pip install 'ray>=2.61,<3'") from error
    needed, ranks_per_unit = _count_head_units(settings)
    if not needed:
        return
    resource, has_ids = RESOURCES[settings.device], settings.device is Device.CUDA
    allowed = list_visible_gpus() if has_ids else None
    arguments = str(os.getpid()), str(settings.hosts_listen), resource, str(needed), json.dumps(allowed)
    log.info("ray_reserving", resource=resource, count=needed)
    units = run_ray_child("elastic_daemon.cluster.ray.head_actor", *arguments, purpose=f"reserve {resource}s")
    among = "" if allowed is None else f" among {VISIBLE_DEVICES_ENV}={','.join(allowed)}"
    shortage = f"this node's ranks need {needed} {resource}s, but Ray has {len(units)} free{among}"
    if len(units) * ranks_per_unit < 1:
        naming = "" if allowed is None else ". Name GPUs as Ray does, by default by their indices"
        raise StartError(f"{shortage}{naming}. With --data-parallel-size-local 0 or --local-ranks 0, it needs none")
    if len(units) < needed:  # a failed GPU must not prevent startup
        log.warning("ray_reservation_failed", reason=f"{shortage}; continuing with those")
    if has_ids:
        os.environ[VISIBLE_DEVICES_ENV] = join_gpu_ids(units)


def make_ray_sidecar(settings: Settings) -> Child[subprocess.Popen[bytes]] | None:
    """Return the sidecar that starts agents on Ray, if one is configured. Raises ConfigError."""
    if settings.agents is None:
        return None
    from elastic_daemon.cluster.certificates import CertificateAuthority

    config = AgentPoolConfig.from_settings(settings)
    CertificateAuthority(config.key_path)  # fails early if the key cannot sign certificates
    command = (sys.executable, "-m", "elastic_daemon.cluster.ray", str(os.getpid()), config.model_dump_json())
    return Child(lambda: subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True), SIDECAR_POLICY)
