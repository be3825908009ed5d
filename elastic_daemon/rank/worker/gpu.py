"""The worker of a rank on a GPU, for both generations of vLLM's model runner."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.distributed import Store
from vllm import envs
from vllm.model_executor.warmup.kernel_warmup import flashinfer_autotune
from vllm.platforms import current_platform
from vllm.utils.flashinfer import flashinfer_get_hybrid_num_tokens_buckets, has_flashinfer
from vllm.v1.worker.gpu_worker import Worker
from vllm.v1.worker.workspace import current_workspace_manager

from elastic_daemon.patches import batch_invariance, exact_sums, gil
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections
from elastic_daemon.rank.distributed.nccl import REQUIRED_NCCL_ENV, NcclConnections, warm_up_nccl
from elastic_daemon.rank.distributed.tp_groups import TPConnections, TPEpochGroups
from elastic_daemon.rank.experts.moe_layers import get_routed_experts
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.tensor_parallel.driver import TPDriverWorker
from elastic_daemon.rank.worker.abort_cleanup import KVBlockSanitizer
from elastic_daemon.rank.worker.base import ElasticModelRunner, ElasticWorker, single_process_config
from elastic_daemon.rank.worker.workspace import ElasticWorkspace, StepMemoryPeak
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan

NCCL_WARMUP_RELEASE_TIMEOUT_S = 5.0
"""How long the memory of the group that prepares NCCL is waited for. It took 0.5 s."""
HOPPER_CAPABILITY = 90
"""The compute capability from which vLLM has FlashInfer tune its kernels."""


class ElasticGPUWorker(ElasticWorker, Worker):
    """vLLM's GPU worker with groups that belong to an epoch."""

    def init_device(self) -> None:
        if self.parallel_config.enable_eplb:  # else all experts are here for good
            exact_sums.install()
            gil.install(self.vllm_config.compilation_config.inductor_compile_config)
        if envs.VLLM_BATCH_INVARIANT:
            batch_invariance.encode_items_separately()
            batch_invariance.mask_top_p_per_row()
        os.environ.update(REQUIRED_NCCL_ENV)
        with single_process_config(self.parallel_config), batch_invariance.nccl_channels_unpinned():
            super().init_device()
        self._nccl_warmup_abort = warm_up_nccl(self.device)

    def _make_model_runner(self) -> ElasticModelRunner:
        """Called by vLLM when its groups of this rank alone are there."""
        shards = get_rank_plan(self.vllm_config).shards  # `alone` has hidden them, and takes them back itself
        self.parallel_config.tensor_parallel_size = self.parallel_config.world_size = shards
        self.install_groups(self.device)  # the runner looks at the size of the group while it is made
        # Of the two generations, some versions of vLLM lack one, and some machines what the other needs.
        if VLLM.uses_runner_v1(self.vllm_config):
            from elastic_daemon.rank.worker.runner_v1.gpu import ElasticGPUModelRunner

            return ElasticGPUModelRunner(self.vllm_config, self.device)
        from elastic_daemon.rank.cuda_graphs import manager
        from elastic_daemon.rank.worker.runner_v2 import ElasticRunnerV2

        if not self.parallel_config.enable_eplb:
            return ElasticRunnerV2(self.vllm_config, self.device)
        manager.install_cudagraph_manager()
        runner = ElasticRunnerV2(self.vllm_config, self.device)
        gil.convert_copy_stream(runner)
        return runner

    def determine_available_memory(self) -> int:
        self._nccl_warmup_abort.wait(NCCL_WARMUP_RELEASE_TIMEOUT_S)  # or its memory would count as the model's
        with ElasticWorker.warmup_mode(self):
            return int(super().determine_available_memory())

    def initialize_from_config(self, kv_cache_config: Any) -> None:
        super().initialize_from_config(kv_cache_config)
        if not kv_cache_config.needs_kv_cache_zeroing:
            layers = self.vllm_config.compilation_config.static_forward_context.values()
            cleaner = KVBlockSanitizer(layers, kv_cache_config.num_blocks)
            cleaner.warmup(kv_cache_config.num_blocks)  # a recovery would wait for kernels that are loaded
            self.model_runner.set_kv_block_zeroer(cleaner)

    def compile_or_warm_up_model(self) -> Any:
        self._autotune_flashinfer()
        self.verify_adapters(1, self.scheduler_config.max_num_batched_tokens)  # models choose their kernels by size
        self.warm_up_group_sizes()  # before vLLM captures graphs and begins to complain of kernels that are compiled
        members = len(get_rank_plan(self.vllm_config).members)
        with ElasticWorker.warmup_mode(self):
            peak = self._measure_step_peak() if self.parallel_config.elastic_ep_max_dp_size > members else None
            times = super().compile_or_warm_up_model()
        self._workspace = ElasticWorkspace(current_workspace_manager(), members, peak)
        return times

    def _measure_step_peak(self) -> StepMemoryPeak:
        """Of the largest step that was rehearsed."""
        runner = self.model_runner
        step = partial(runner._dummy_run, self.scheduler_config.max_num_batched_tokens, skip_eplb=True)
        return StepMemoryPeak.measure(step, get_routed_experts(runner._moe_model), self.device)

    def _autotune_flashinfer(self) -> None:
        """Have FlashInfer choose its kernels, earlier than vLLM would, and run each. Where it finds its choices in its
        cache, it compiles one only when a step needs it, which takes seconds."""
        wanted = self.vllm_config.kernel_config.enable_flashinfer_autotune is not False
        if not (wanted and current_platform.has_device_capability(HOPPER_CAPABILITY) and has_flashinfer()):
            return
        members, most = len(get_rank_plan(self.vllm_config).members), self.scheduler_config.max_num_batched_tokens
        with ElasticWorker.warmup_mode(self):
            flashinfer_autotune(self.model_runner)
            for tokens in flashinfer_get_hybrid_num_tokens_buckets(members * most):
                self.model_runner._dummy_run(max(1, tokens // members), skip_eplb=True)

    def connect(
        self,
        store: Store,
        prefix: str,
        group_rank: int,
        group_size: int,
        is_aborted: Callable[[], bool],
        page: HeartbeatPage,
    ) -> EpochConnections:
        self._workspace.reserve(group_size)
        count = self.stream_counters.make_counter() if self.stream_counters is not None else None
        if not isinstance(self.groups, TPEpochGroups):
            return NcclConnections(store, prefix, group_rank, group_size, self.device, is_aborted, page, count)

        def make_group(
            store: Store,
            prefix: str,
            place: int,
            size: int,
            void: Callable[[], bool],
            told: HeartbeatPage,
            pairs: bool = False,
        ) -> NcclConnections:
            counted = count if told is page else None  # not what happens within the rank
            return NcclConnections(store, prefix, place, size, self.device, void, told, counted, pairs)

        moving = partial(make_group, pairs=True)
        return TPConnections(
            store, prefix, group_rank, group_size, self.groups.shard, is_aborted, page, make_group, moving
        )

    @property
    def random_state(self) -> tuple[Any, ...]:
        return *super().random_state, torch.cuda.get_rng_state(self.device)

    @random_state.setter
    def random_state(self, state: tuple[Any, ...]) -> None:
        ElasticWorker.random_state.fset(self, state[:-1])  # type: ignore[attr-defined]  # of a property
        torch.cuda.set_rng_state(state[-1], self.device)


class TPDriverGPUWorker(TPDriverWorker, ElasticGPUWorker):
    """That of the core of a rank with several processes."""
