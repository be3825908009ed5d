"""The worker of a GPU rank."""

import contextlib
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.distributed import Store
from vllm import envs
from vllm.model_executor.warmup.kernel_warmup import flashinfer_autotune
from vllm.platforms import current_platform
from vllm.utils.flashinfer import flashinfer_get_hybrid_num_tokens_buckets, has_flashinfer
from vllm.v1.worker.gpu_worker import Worker
from vllm.v1.worker.workspace import current_workspace_manager

from elastic_daemon.checkpoint.size.moe_workspace import count_kernel_rows
from elastic_daemon.patches import batch_invariance, exact_sums, gil
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections
from elastic_daemon.rank.distributed.nccl import REQUIRED_NCCL_ENV, NcclConnections, warm_up_nccl
from elastic_daemon.rank.distributed.tp_groups import TPConnections, TPEpochGroups
from elastic_daemon.rank.experts.moe_layers import get_routed_experts
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.tensor_parallel.driver import TPDriverWorker
from elastic_daemon.rank.worker.abort_cleanup import KVBlockSanitizer
from elastic_daemon.rank.worker.base import ElasticModelRunner, ElasticWorker, single_process_config
from elastic_daemon.rank.worker.compile_lock import compile_lock
from elastic_daemon.rank.worker.workspace import ElasticWorkspace, StepMemoryPeak
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan

NCCL_WARMUP_RELEASE_TIMEOUT_S = 5.0  # freeing the warm-up communicator was measured at 0.5 s
HOPPER_CAPABILITY = 90  # vLLM autotunes FlashInfer from this compute capability on


class ElasticGPUWorker(ElasticWorker, Worker):
    """vLLM's GPU worker with process groups that are rebound in each epoch."""

    def init_device(self) -> None:
        if self.parallel_config.enable_eplb:  # otherwise this rank has all experts and no peers
            exact_sums.install()
            gil.install(self.vllm_config.compilation_config.inductor_compile_config)
        if envs.VLLM_BATCH_INVARIANT:
            batch_invariance.encode_items_separately()
        os.environ.update(REQUIRED_NCCL_ENV)
        with single_process_config(self.parallel_config), batch_invariance.nccl_channels_unpinned():
            super().init_device()
        self._nccl_warmup_abort = warm_up_nccl(self.device)

    def _make_model_runner(self) -> ElasticModelRunner:
        """Install the elastic groups and build the runner. vLLM calls this after it creates its default groups."""
        shards = get_rank_plan(self.vllm_config).shards  # hidden by `single_process_config`, which is still active
        self.parallel_config.tensor_parallel_size = self.parallel_config.world_size = shards
        self.install_groups(self.device)  # the runner's constructor reads the group size
        # Imported late, because the runner needs Triton.
        from elastic_daemon.rank.cuda_graphs import manager
        from elastic_daemon.rank.worker.runner_v2 import ElasticRunnerV2

        if not self.parallel_config.enable_eplb:
            return ElasticRunnerV2(self.vllm_config, self.device)
        manager.install_cudagraph_manager()
        runner = ElasticRunnerV2(self.vllm_config, self.device)
        gil.convert_copy_stream(runner)
        return runner

    def determine_available_memory(self) -> int:
        self._nccl_warmup_abort.wait(NCCL_WARMUP_RELEASE_TIMEOUT_S)  # otherwise its memory would count as the model's
        with ElasticWorker.warmup_mode(self), self._lock_compile_cache():  # the profiling run compiles the model
            return int(super().determine_available_memory())

    def _lock_compile_cache(self) -> contextlib.AbstractContextManager[None]:
        plan, config = get_rank_plan(self.vllm_config), self.vllm_config
        if plan.shards > 1 or not config.compilation_config.mode:
            return contextlib.nullcontext()
        return compile_lock(Path(envs.VLLM_CACHE_ROOT), config.model_config.model, plan.position, plan.on_progress)

    def initialize_from_config(self, kv_cache_config: Any) -> None:
        super().initialize_from_config(kv_cache_config)
        if not kv_cache_config.needs_kv_cache_zeroing:
            layers = self.vllm_config.compilation_config.static_forward_context.values()
            sanitizer = KVBlockSanitizer(layers, kv_cache_config.num_blocks)
            sanitizer.warmup(kv_cache_config.num_blocks)  # load its kernels now, not during a recovery
            self.model_runner.kv_block_zeroer = sanitizer

    def compile_or_warm_up_model(self) -> Any:
        self._autotune_flashinfer()
        self.verify_adapters(1, self.scheduler_config.max_num_batched_tokens)  # the kernels depend on the batch size
        self.warm_up_group_sizes()  # before vLLM captures graphs and starts to warn about JIT compilation
        group_size = len(get_rank_plan(self.vllm_config).members)
        with ElasticWorker.warmup_mode(self):
            peak = self._measure_step_peak() if self.parallel_config.elastic_ep_max_dp_size > group_size else None
            times = super().compile_or_warm_up_model()
        tokens = self.scheduler_config.max_num_batched_tokens
        self._workspace = ElasticWorkspace(current_workspace_manager(), group_size, tokens, peak)
        return times

    def _measure_step_peak(self) -> StepMemoryPeak:
        runner = self.model_runner
        step = partial(runner._dummy_run, self.scheduler_config.max_num_batched_tokens, skip_eplb=True)
        return StepMemoryPeak.measure(step, get_routed_experts(runner._moe_model), self.device)

    def _autotune_flashinfer(self) -> None:
        """Autotune FlashInfer earlier than vLLM would, and run each chosen kernel.

        With cached tuning results, FlashInfer compiles a kernel only on first use, which takes seconds.
        """
        enabled = self.vllm_config.kernel_config.enable_flashinfer_autotune is not False
        if not (enabled and current_platform.has_device_capability(HOPPER_CAPABILITY) and has_flashinfer()):
            return
        group_size = len(get_rank_plan(self.vllm_config).members)
        with ElasticWorker.warmup_mode(self):
            flashinfer_autotune(self.model_runner)
            max_tokens = count_kernel_rows(group_size, self.scheduler_config.max_num_batched_tokens)
            for tokens in flashinfer_get_hybrid_num_tokens_buckets(max_tokens):
                self.model_runner._dummy_run(max(1, tokens // group_size), skip_eplb=True)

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
        counter = self.stream_counters.make_counter() if self.stream_counters is not None else None
        if not isinstance(self.groups, TPEpochGroups):
            return NcclConnections(store, prefix, group_rank, group_size, self.device, is_aborted, page, counter)

        def make_group(
            store: Store,
            prefix: str,
            rank: int,
            size: int,
            is_aborted: Callable[[], bool],
            group_page: HeartbeatPage,
            pairs: bool = False,
        ) -> NcclConnections:
            group_counter = counter if group_page is page else None  # collectives within the rank are not counted
            return NcclConnections(store, prefix, rank, size, self.device, is_aborted, group_page, group_counter, pairs)

        make_transfer_group = partial(make_group, pairs=True)
        return TPConnections(
            store, prefix, group_rank, group_size, self.groups.shard, is_aborted, page, make_group, make_transfer_group
        )

    @property
    def random_state(self) -> tuple[Any, ...]:
        return *super().random_state, torch.cuda.get_rng_state(self.device)

    @random_state.setter
    def random_state(self, state: tuple[Any, ...]) -> None:
        ElasticWorker.random_state.fset(self, state[:-1])  # type: ignore[attr-defined]  # a property
        torch.cuda.set_rng_state(state[-1], self.device)


class TPDriverGPUWorker(TPDriverWorker, ElasticGPUWorker):
    """The first shard of a tensor-parallel GPU rank."""
