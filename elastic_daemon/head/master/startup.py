"""Acquires what the master process owns: the runtime directory, the ports, and the programs to keep running."""

import os
from collections.abc import Callable

from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.cluster.hub import NodeListener
from elastic_daemon.cluster.ray.sidecar import make_ray_sidecar
from elastic_daemon.head.master.process import Master, SupervisorResources
from elastic_daemon.node.interfaces import NetworkVariables
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.settings.model_location import check_model_location
from elastic_daemon.settings.node_address import ANY_ADDRESS, get_ipv4, split_address
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.wire.tls import load_server_context
from watchdog.system.stop_signals import defer_stop_signal


def create_master(settings: Settings, run_supervisor: Callable[[SupervisorResources], int]) -> Master:
    """Raise StartError or ConfigError."""
    if settings.model is not None:
        check_model_location(settings.model)  # vLLM checks this too, but is slow to import
    defer_stop_signal()
    runtime = RuntimeDir(settings.runtime_dir)
    try:
        agent_pool = make_ray_sidecar(settings)
        listeners = tuple(bind_listener(settings.host, port) for port in (settings.port, *settings.more_ports))
        return Master(
            run_supervisor,
            runtime,
            listeners,
            node_listener=_bind_node_listener(settings),
            agent_pool=agent_pool,
            gpuless=settings.local_ranks == 0 and settings.device is Device.CUDA,
            kv_pool=not settings.kv_pool_off_reason and settings.local_ranks != 0,
        )
    except BaseException:
        runtime.close()
        raise


def _bind_node_listener(settings: Settings) -> NodeListener | None:
    """Bind the port on which worker nodes join. A name may come to mean any address of this node, so it gets all."""
    if settings.hosts_listen is None:
        return None
    assert settings.hosts_key is not None, "validated by Settings"
    NetworkVariables.read(os.environ)  # fail now, and not in each supervisor
    host, port = split_address(settings.hosts_listen)
    listener = bind_listener(get_ipv4(host) or ANY_ADDRESS, port, may_be_absent=True)
    return NodeListener(listener, load_server_context(settings.hosts_key))
