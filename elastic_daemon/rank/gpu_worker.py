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
from elastic_daemon.rank.experts.moe_layers import routed_layers
from elastic_daemon.rank.finite_blocks import FiniteBlocks
from elastic_daemon.rank.groups.epoch_groups import EpochConnections
from elastic_daemon.rank.groups.nccl import RANK_ENVIRONMENT, NcclGroup, prepare
from elastic_daemon.rank.groups.sharded import ShardedConnections, ShardedGroups
from elastic_daemon.rank.heartbeat import Page
from elastic_daemon.rank.leading import LeadingWorker
from elastic_daemon.rank.worker import ElasticModelRunner, ElasticWorker, alone
from elastic_daemon.rank.workspace import StepPeak, Workspace
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.rank_plan import rank_plan

PREPARED_S = 5.0
"""How long the memory of the group that prepares NCCL is waited for. It took 0.5 s."""
HOPPER = 90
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
        os.environ.update(RANK_ENVIRONMENT)
        with alone(self.parallel_config), batch_invariance.nccl_channels_unpinned():
            super().init_device()
        self._prepared = prepare(self.device)

    def _make_model_runner(self) -> ElasticModelRunner:
        """Called by vLLM when its groups of this rank alone are there."""
        shards = rank_plan(self.vllm_config).shards  # `alone` has hidden them, and takes them back itself
        self.parallel_config.tensor_parallel_size = self.parallel_config.world_size = shards
        self.install_groups(self.device)  # the runner looks at the size of the group while it is made
        # Of the two generations, some versions of vLLM lack one, and some machines what the other needs.
        if VLLM.uses_runner_v1(self.vllm_config):
            from elastic_daemon.rank.runner_v1.gpu import ElasticGPUModelRunner

            return ElasticGPUModelRunner(self.vllm_config, self.device)
        from elastic_daemon.rank import step_graphs
        from elastic_daemon.rank.runner_v2 import ElasticRunnerV2

        if not self.parallel_config.enable_eplb:
            return ElasticRunnerV2(self.vllm_config, self.device)
        step_graphs.install()
        runner = ElasticRunnerV2(self.vllm_config, self.device)
        gil.convert_copy_stream(runner)
        return runner

    def determine_available_memory(self) -> int:
        self._prepared.wait(PREPARED_S)  # or its memory would count as the model's
        with ElasticWorker.rehearsal(self):
            return int(super().determine_available_memory())

    def initialize_from_config(self, kv_cache_config: Any) -> None:
        super().initialize_from_config(kv_cache_config)
        if not kv_cache_config.needs_kv_cache_zeroing:
            layers = self.vllm_config.compilation_config.static_forward_context.values()
            cleaner = FiniteBlocks(layers, kv_cache_config.num_blocks)
            cleaner.warmup(kv_cache_config.num_blocks)  # a recovery would wait for kernels that are loaded
            self.model_runner.clear_blocks_by(cleaner)

    def compile_or_warm_up_model(self) -> Any:
        self._tune()
        self.prove_adapters(1, self.scheduler_config.max_num_batched_tokens)  # models choose their kernels by size
        self.rehearse()  # before vLLM captures graphs and begins to complain of kernels that are compiled
        members = len(rank_plan(self.vllm_config).members)
        with ElasticWorker.rehearsal(self):
            peak = self._step_peak() if self.parallel_config.elastic_ep_max_dp_size > members else None
            times = super().compile_or_warm_up_model()
        self._workspace = Workspace(current_workspace_manager(), members, peak)
        return times

    def _step_peak(self) -> StepPeak:
        """Of the largest step that was rehearsed."""
        runner = self.model_runner
        step = partial(runner._dummy_run, self.scheduler_config.max_num_batched_tokens, skip_eplb=True)
        return StepPeak.of(step, routed_layers(runner._moe_model), self.device)

    def _tune(self) -> None:
        """Have FlashInfer choose its kernels, earlier than vLLM would, and run each. Where it finds its choices in its
        cache, it compiles one only when a step needs it, which takes seconds."""
        wanted = self.vllm_config.kernel_config.enable_flashinfer_autotune is not False
        if not (wanted and current_platform.has_device_capability(HOPPER) and has_flashinfer()):
            return
        members, most = len(rank_plan(self.vllm_config).members), self.scheduler_config.max_num_batched_tokens
        with ElasticWorker.rehearsal(self):
            flashinfer_autotune(self.model_runner)
            for tokens in flashinfer_get_hybrid_num_tokens_buckets(members * most):
                self.model_runner._dummy_run(max(1, tokens // members), skip_eplb=True)

    def connect(
        self, store: Store, prefix: str, position: int, members: int, is_void: Callable[[], bool], page: Page
    ) -> EpochConnections:
        self._workspace.make_room(members)
        count = self.counters.count() if self.counters is not None else None
        if not isinstance(self.groups, ShardedGroups):
            return NcclGroup(store, prefix, position, members, self.device, is_void, page, count)

        def make_group(
            store: Store, prefix: str, place: int, size: int, void: Callable[[], bool], told: Page, pairs: bool = False
        ) -> NcclGroup:
            counted = count if told is page else None  # not what happens within the rank
            return NcclGroup(store, prefix, place, size, self.device, void, told, counted, pairs)

        moving = partial(make_group, pairs=True)
        return ShardedConnections(
            store, prefix, position, members, self.groups.shard, is_void, page, make_group, moving
        )

    @property
    def random_state(self) -> tuple[Any, ...]:
        return *super().random_state, torch.cuda.get_rng_state(self.device)

    @random_state.setter
    def random_state(self, state: tuple[Any, ...]) -> None:
        ElasticWorker.random_state.fset(self, state[:-1])  # type: ignore[attr-defined]  # of a property
        torch.cuda.set_rng_state(state[-1], self.device)


class LeadingGPUWorker(LeadingWorker, ElasticGPUWorker):
    """That of the core of a rank with several processes."""
