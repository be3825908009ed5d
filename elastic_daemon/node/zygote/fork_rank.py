"""Fork a rank: its engine core and TP workers, each with its own GPU and vLLM config."""

import os
import socket
from functools import partial
from pathlib import Path
from typing import Any

from elastic_daemon.node.interfaces import NCCL_ENV
from elastic_daemon.node.processes.installed_code import require_unchanged_versions
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.zygote.fork_server import ForkServer, close_all
from elastic_daemon.node.zygote.model import ConfiguredModel
from elastic_daemon.telemetry.log_handlers import limit_handler_blocking
from elastic_daemon.vllm_compat.devices import VISIBLE_DEVICES_ENV, choose_device, shared_gpu_env
from elastic_daemon.wire.zygote_messages import Forked, ForkRank


def fork_rank(server: ForkServer, model: ConfiguredModel, request: ForkRank) -> Forked:
    """Fork the processes of a rank, with a socket pair between the engine core and each TP worker."""
    if request.incarnation == 1 and request.host_copies_dir is not None:  # once per daemon start
        from elastic_daemon.vllm_compat.kv_transfer.offloading import warn_if_shm_shared

        warn_if_shm_shared(model.deployment.config, request.scratch_dir)
    require_unchanged_versions(model.packages)
    model.aux_files.verify()
    worker_shards = range(1, request.tp_size or model.deployment.tp_size)
    pairs = [socket.socketpair() for _ in worker_shards]
    core_ends, worker_ends = [core for core, _ in pairs], [worker for _, worker in pairs]

    def run_worker(shard: int) -> None:
        # Close the other ends, or the worker would not see the core's exit.
        close_all(*core_ends, *worker_ends[: shard - 1], *worker_ends[shard:])
        _run_tp_worker(model, request, shard, worker_ends[shard - 1].detach())

    def run_core() -> None:
        close_all(*worker_ends)
        _run_core(model, request, tuple(sock.detach() for sock in core_ends))

    try:
        return server.fork_group(request, run_core, [partial(run_worker, shard) for shard in worker_shards])
    finally:
        close_all(*core_ends, *worker_ends)


def _run_core(model: ConfiguredModel, request: ForkRank, worker_fds: tuple[int, ...]) -> None:
    from elastic_daemon.rank.process import run_rank

    limit_handler_blocking()
    select_network(request)
    run_rank(_make_rank_config(model, request, tp_worker_fds=worker_fds), request)


def _run_tp_worker(model: ConfiguredModel, request: ForkRank, shard: int, fd: int) -> None:
    from elastic_daemon.rank.tensor_parallel.worker_process import run_tp_worker

    limit_handler_blocking()
    select_network(request)
    run_tp_worker(_make_rank_config(model, request, shard=shard), request, fd)


def _make_rank_config(model: ConfiguredModel, request: ForkRank, **shard_fields: Any) -> Any:
    from elastic_daemon.vllm_compat.config.rank import build_rank_config
    from elastic_daemon.vllm_compat.rank_plan import RankPlan, supports_light_start

    deployment, gpu, shard = model.deployment, 0, shard_fields.get("shard", 0)
    if deployment.ranks_per_gpu:
        uuid = request.gpus[shard] if request.gpus else None
        gpu = select_gpu(uuid, deployment.device_index(request.rank, shard), deployment.ranks_per_gpu)
    plan = RankPlan(
        request.rank,
        request.members,
        request.slots,
        request.scratch_dir,
        gpu,
        model.checkpoint,
        adapters=deployment.adapters,
        adapters_dir=request.adapters_dir,
        shards=request.tp_size or deployment.tp_size,
        incarnation=request.incarnation,
        integrity_checks=model.integrity_checks,
        is_light=request.is_light and supports_light_start(deployment.config),
        **shard_fields,
    )
    config = build_rank_config(deployment.config, plan)
    if model.has_kv_pool and request.kv_pool_dir is not None:
        from elastic_daemon.vllm_compat.kv_transfer.pool_config import install_pool_connector

        install_pool_connector(config, request.kv_pool_dir, request.kv_pool_bytes, model.identity)
    return config


def select_network(request: ForkRank) -> None:
    """Connect this process's collectives on the node's network. All else stays on loopback."""
    from elastic_daemon.rank.distributed.socket_mesh import use_node_address

    if request.nccl_ifname is not None:
        use_node_address(FenceWord(Path(request.fence_word)))
        os.environ[NCCL_ENV] = request.nccl_ifname or "^lo,docker"  # what NCCL skips by default


def select_gpu(uuid: str | None, index: int, ranks_per_gpu: int = 1) -> int:
    """Set this process's environment for its GPU, and return the device index."""
    device, environment = choose_device(uuid, index, os.environ.get(VISIBLE_DEVICES_ENV))
    os.environ.update(environment)
    for name, value in shared_gpu_env(ranks_per_gpu).items():
        os.environ.setdefault(name, value)
    return device
