"""What `serve` keeps for all supervisors: the port, the runtime directory, the zygote."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from importlib.metadata import PackageNotFoundError, distribution

from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.cli.process_setup import warn_if_loopback_in_container
from elastic_daemon.errors import ConfigError
from elastic_daemon.master.process import Master, Sidecar, SupervisorResources
from elastic_daemon.master.shim_link import ShimLink
from elastic_daemon.multinode.hub import NodeListener
from elastic_daemon.multinode.network import find_interface
from elastic_daemon.multinode.tls import load_server_context
from elastic_daemon.process.runtime_dir import RuntimeDir
from elastic_daemon.settings.model_location import check_model_location
from elastic_daemon.settings.schema import Settings


def _bind_agent_listener(settings: Settings) -> NodeListener | None:
    """Where agents of other hosts come in. Raises StartError, ConfigError."""
    if settings.hosts_listen is None:
        return None
    assert settings.hosts_key is not None, "the settings see to that"
    address, _, port = settings.hosts_listen.rpartition(":")
    return NodeListener(
        bind_listener(address, int(port)), load_server_context(settings.hosts_key), find_interface(address)
    )


def _make_ray_sidecar(settings: Settings) -> Sidecar | None:
    """Who starts agents of other hosts. Raises ConfigError."""
    if settings.agents is None:
        return None
    assert settings.hosts_listen and settings.hosts_key and settings.local_ranks, "the settings see to that"
    try:
        distribution("ray")  # to import it would take a second
    except PackageNotFoundError as error:
        raise ConfigError("--agents ray: Ray is not installed here: pip install 'elastic-ep-daemon[ray]'") from error
    from elastic_daemon.on_ray.certificates import CertificateAuthority

    CertificateAuthority(settings.hosts_key)  # it can sign
    hosts = math.ceil((settings.effective_max_ranks - settings.local_ranks) / settings.local_ranks)
    numbers = str(settings.local_ranks), str(hosts)
    where = settings.hosts_listen, str(settings.hosts_key.absolute())
    return Sidecar("elastic_daemon.on_ray", (*where, settings.device, *numbers, *settings.watchdog_flags))


def run_master(
    settings: Settings, environ: Mapping[str, str], service: ShimLink | None = None
) -> SupervisorResources | int:
    """`environ`: as it was when this process started. `service`: to the main process, if systemd has another one.

    Returns in a process that is to supervise, again when that has died, and in the end here: see `Keeper.keep`.

    Raises StartError, ConfigError.
    """
    if settings.model is not None:
        check_model_location(settings.model)  # vLLM would say it too, but takes long to import
    runtime = RuntimeDir(settings.runtime_dir)
    try:
        attendant = _make_ray_sidecar(settings)
        listeners = tuple(bind_listener(settings.host, port) for port in (settings.port, *settings.more_ports))
        keeper = Master(runtime, listeners, _bind_agent_listener(settings), environ, attendant, service)
    except BaseException:
        runtime.close()
        raise
    warn_if_loopback_in_container(settings, environ)
    # It takes a second and a half, in which the zygote starts, and which no later supervisor has to spend.
    with contextlib.suppress(ImportError):  # told later, in a sentence
        import torch.distributed  # noqa: F401
    return keeper.run()
