"""The worker side of a rank: built alone, joined to a group by a regroup, parted from it by a fence.

What is the same on every device; `cpu_worker` and `gpu_worker` derive from it and from vLLM's worker.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import numpy as np
import structlog
import torch
from torch.distributed import Store
from vllm.config import ModelConfig, ParallelConfig, VllmConfig, set_current_vllm_config
from vllm.distributed.parallel_state import get_ep_group, get_pcp_group, get_tp_group
from vllm.model_executor.layers.fused_moe.all2all_utils import maybe_make_prepare_finalize
from vllm.model_executor.layers.fused_moe.config import FusedMoEConfig, FusedMoEParallelConfig
from vllm.model_executor.layers.fused_moe.prepare_finalize.no_dp_ep import (
    MoEPrepareAndFinalizeNoDPEPModular,
    MoEPrepareAndFinalizeNoDPEPMonolithic,
)
from vllm.model_executor.models.interfaces import MixtureOfExperts
from vllm.utils.torch_utils import set_random_seed
from vllm.v1.executor.uniproc_executor import UniProcExecutor

from elastic_daemon.checkpoint.expert_copies import HostCopies
from elastic_daemon.controller.protocol import Layout
from elastic_daemon.placement import IntArray, Load, Placement, SlotLoad, initial
from elastic_daemon.rank.cuda_graphs.static_outputs import StaticMoEOutputs
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections, EpochGroups
from elastic_daemon.rank.distributed.tp_groups import TPEpochGroups, TPShard
from elastic_daemon.rank.experts.direct_load import DirectLoader
from elastic_daemon.rank.experts.eplb import ElasticEplbState
from elastic_daemon.rank.experts.initial_load import load_draft_model, load_target_model
from elastic_daemon.rank.experts.kernel_view import (
    ExpertIdRange,
    KernelIdMapper,
    get_kernel_group_size,
    wrap_kernels_early,
)
from elastic_daemon.rank.experts.moe_layers import get_routed_experts, set_physical_expert_counts
from elastic_daemon.rank.experts.respread import ExpertMover
from elastic_daemon.rank.experts.restore import LoadResult, load_slots
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.rank.experts.verify import MoELayerCoverageCheck, verify_forward_pass
from elastic_daemon.rank.fault_injection import make_transfer_fault_hook
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.heartbeat.stream_counters import StreamCounters
from elastic_daemon.rank.lora.manager import ElasticWorkerLoRAManager, strip_lora_layers
from elastic_daemon.rank.warmup_sizes import get_group_token_counts, get_local_token_counts, get_warmup_group_sizes
from elastic_daemon.rank.worker.abort_cleanup import ModelStepState
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.cuda_graphs import piecewise_graphs_have_collectives
from elastic_daemon.vllm_compat.overrides import override_attrs
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan
from elastic_daemon.vllm_compat.request_logging import enable_info_logging, get_requested_loggers
from elastic_daemon.wire.rank_messages import Rendezvous

log = structlog.get_logger(__name__)

NO_DP_PREPARE_FINALIZE = (MoEPrepareAndFinalizeNoDPEPModular, MoEPrepareAndFinalizeNoDPEPMonolithic)
"""What vLLM puts around the experts of a group of one."""


class ElasticModelRunner:
    """What a model runner of vLLM is given so that expert placement and group size can change while it lives."""

    vllm_config: VllmConfig
    parallel_config: ParallelConfig
    model_config: Any
    device: torch.device
    eplb_state: ElasticEplbState
    expert_slots: ExpertSlots
    _moe_model: MixtureOfExperts
    _step_state: ModelStepState
    execute_model_state: Any
    """Of vLLM's runners: what the model has computed of a step whose tokens are yet to be sampled."""
    maybe_select_dummy_loras: Callable[..., contextlib.AbstractContextManager[None]]
    """Of vLLM's runners: says which adapters a step without requests is computed with."""
    reset_encoder_cache: Callable[[], None]
    """Of vLLM's runners: drops the features of pictures."""

    def load_elastic_model(self) -> torch.nn.Module:
        """The model with the experts of this rank's planned column."""
        self._loaded_models = load_target_model(self.vllm_config)
        return self._loaded_models.models[0]

    def _load_draft_model(self, config: VllmConfig, model_config: ModelConfig, prefix: str) -> torch.nn.Module:
        self._loaded_models = load_draft_model(config, model_config, prefix, self._loaded_models)
        return self._loaded_models.models[-1]

    def load_lora_model(self, model: torch.nn.Module, vllm_config: VllmConfig, device: torch.device) -> torch.nn.Module:
        """Called by vLLM's runners where adapters are served."""
        self.lora_manager = ElasticWorkerLoRAManager(vllm_config, device, getattr(model, "embedding_modules", {}))
        return self.lora_manager.create_lora_manager(model, vllm_config)

    def sample_tokens(self, grammar_output: Any) -> Any:
        """vLLM's runners score the prompts of a step here, too."""
        step = self.execute_model_state
        adapted = self.vllm_config.lora_config is not None and step is not None
        with self.lora_manager.prompt_logprobs_context(step.hidden_states) if adapted else contextlib.nullcontext():
            return super().sample_tokens(grammar_output)  # type: ignore[misc]  # of vLLM's runners

    @contextlib.contextmanager
    def maybe_dummy_run_with_lora(
        self,
        lora_config: Any,
        num_scheduled_tokens: Any,
        num_sampled_tokens: Any,
        remove_lora: bool = True,
        num_active_loras: int = 0,
        **rest: Any,
    ) -> Iterator[None]:
        """Around each step without requests. vLLM's own drops all adapters with those that it makes up for the step,
        also where it needs none: a rank would load them again after each pause of its clients."""
        step: contextlib.AbstractContextManager[None]
        if lora_config is not None and not num_active_loras:
            step = self.maybe_select_dummy_loras(
                lora_config, num_scheduled_tokens, num_sampled_tokens=num_sampled_tokens
            )
        else:
            if lora_config is not None and remove_lora:
                self.lora_manager.remove_all_adapters()  # vLLM will; until then their numbers would be in its way
            step = super().maybe_dummy_run_with_lora(  # type: ignore[misc]  # of vLLM's runners
                lora_config, num_scheduled_tokens, num_sampled_tokens, remove_lora, num_active_loras, **rest
            )
        with step:
            yield

    def init_expert_state(self) -> None:
        """Set up expert slots and load balancing over what is loaded."""
        self._moe_model = self._loaded_models.experts
        for drafting in self._loaded_models.models[1:]:
            strip_lora_layers(drafting)
        modules = (module for model in self._loaded_models.models for module in model.modules())
        self._step_state = ModelStepState([*modules, *(layer.shared_experts for layer in self._moe_model.moe_layers)])
        compilation = self.vllm_config.compilation_config
        largest_graph = compilation.max_cudagraph_capture_size
        within_graphs = not self.parallel_config.enable_eplb or piecewise_graphs_have_collectives(self.vllm_config)
        if largest_graph and compilation.cudagraph_mode.has_piecewise_cudagraphs() and not within_graphs:
            outputs = StaticMoEOutputs(largest_graph)
            for number, layer in enumerate(self._moe_model.moe_layers):
                outputs.wrap_layer(number, layer)
        self.expert_slots = self._loaded_models.slots
        self.eplb_state = ElasticEplbState(self.parallel_config, self.device)
        self.eplb_state.on_transfer = make_transfer_fault_hook(get_rank_plan(self.vllm_config).rank)
        made_for = get_ep_group().world_size * get_rank_plan(self.vllm_config).slots_per_shard
        table = self._loaded_models.placement.physical_to_logical()[:, :made_for]
        self.eplb_state.reset_placement(self.model_config, self._moe_model, table)

    @torch.inference_mode()  # as the steps that made it: what they allocate can be changed nowhere else
    def clear_requests(self) -> None:
        """Drop all state of requests and of a step cut short. The scheduler admits all anew after a regroup."""
        self._step_state.reset()
        self.reset_encoder_cache()  # the scheduler counts none as encoded, and would never have these freed
        self._clear_request_state()

    def _clear_request_state(self) -> None:
        """What depends on the generation of vLLM's model runner."""
        raise NotImplementedError

    def release_group_resources(self) -> None:
        """Drop what holds on to the connections of an epoch."""

    def set_dp_rank(self, group_rank: int) -> None:
        """This rank is at dense `position` of its group from now on."""


class ElasticWorker:
    """What a worker of vLLM is given so that its groups belong to an epoch."""

    vllm_config: VllmConfig
    parallel_config: ParallelConfig
    model_runner: Any
    groups: EpochGroups
    determine_available_memory: Callable[[], int]
    """Of vLLM's workers: bytes for the KV cache."""
    stream_counters: StreamCounters | None = None
    """Counts collectives on a device, where there is one."""

    def install_groups(self, device: torch.device) -> None:
        """Replace vLLM's groups of this rank alone by ones that an epoch can bind."""
        plan = get_rank_plan(self.vllm_config)
        set_data_parallel(self.parallel_config, len(plan.members), plan.position)
        if plan.shards == 1:
            self.groups = EpochGroups.install(plan.position, len(plan.members), device)
        else:
            shard = TPShard(plan.shard, plan.shards)
            self.groups = TPEpochGroups.install_shard(plan.position, len(plan.members), shard, device)
        self.groups.set_num_physical_experts(plan.slots * len(plan.members))

    def load_model(self, *arguments: Any, **options: Any) -> None:
        """If kernels are made for a part of the planned group, it goes on as if that had grown."""
        enable_info_logging(get_requested_loggers(self.vllm_config))
        plan, parallel = get_rank_plan(self.vllm_config), self.parallel_config
        load = partial(super().load_model, *arguments, **options)  # type: ignore[misc]  # of vLLM's worker
        experts = self.vllm_config.model_config.get_num_experts()
        members = get_kernel_group_size(len(plan.members), plan.slots, experts)
        if members == len(plan.members):
            load()
            if parallel.enable_eplb:
                with set_current_vllm_config(self.vllm_config):
                    wrap_kernels_early(get_routed_experts(self.model_runner._moe_model))
            return
        set_data_parallel(parallel, members, plan.position % members)
        parallel.eplb_config.num_redundant_experts = members * plan.slots - experts
        with self.groups.warmup_mode(plan.position % members, members):
            load()
        self.apply_placement(self.model_runner._loaded_models.placement)

    def initialize_from_config(self, kv_cache_config: Any) -> None:
        super().initialize_from_config(kv_cache_config)  # type: ignore[misc]  # of vLLM's worker
        VLLM.sort_caches_for_block_copy(self.model_runner.kv_caches)

    def warm_up_group_sizes(self) -> None:
        """Run the model alone for this group and those after a loss or two. Experts stay where they are, so that what
        comes out is of no use. Needs the KV cache, and no connections; all is as before afterwards.

        Raises ConfigError if some steps go past expert layers."""
        started = time.monotonic()
        plan, runner = get_rank_plan(self.vllm_config), self.model_runner
        experts, layers = runner._moe_model.num_logical_experts, len(runner._moe_model.moe_layers)
        chosen = runner._moe_model.moe_layers[0].moe_config.experts_per_token
        most = self.vllm_config.scheduler_config.max_num_batched_tokens
        sizes: tuple[int, ...] = ()
        if self.parallel_config.enable_eplb:  # else no loss leaves a group
            sizes = get_warmup_group_sizes(len(plan.members), math.ceil(experts / plan.slots))
        same_layers = MoELayerCoverageCheck(get_routed_experts(runner._moe_model))
        for members in sizes:
            position = min(plan.position, members - 1)
            with self.groups.warmup_mode(position, members):
                self.apply_placement(initial(experts, layers, range(members), plan.slots))
                ids = KernelIdMapper.for_layer(runner._moe_model.moe_layers[0].routed_experts).num_kernel_ids
                for tokens in get_group_token_counts(members, most, ids, chosen):
                    own = math.ceil(tokens / members)
                    missing = own * members - tokens
                    with (
                        self.groups.warmup_mode(position, members, num_short_ranks=missing),
                        same_layers.check_step(own, members),
                    ):
                        runner._dummy_run(own, skip_eplb=True)
        self.apply_placement(runner._loaded_models.placement)
        with ElasticWorker.warmup_mode(self), torch.inference_mode():
            for own in get_local_token_counts(most) if sizes else ():
                _, of_requests = runner._dummy_run(own, skip_eplb=True)
                runner.get_model().compute_logits(of_requests)
        log.info("groups_rehearsed", sizes=sizes, seconds=round(time.monotonic() - started, 3))

    def warmup_mode(self) -> contextlib.AbstractContextManager[None]:
        """Steps meanwhile seem to be those of the planned group."""
        plan = get_rank_plan(self.vllm_config)
        return self.groups.warmup_mode(plan.position, len(plan.members))

    def compile_or_warm_up_model(self) -> Any:
        """vLLM then seeds a rank by its place in the group. One that came back would repeat the samples that clients
        got before, or draw the same as a peer that started in that place."""
        times = super().compile_or_warm_up_model()  # type: ignore[misc]  # of vLLM's worker
        set_random_seed(self.vllm_config.model_config.seed, get_rank_plan(self.vllm_config).incarnation - 1)
        return times

    def verify_step(self) -> None:
        """Run the model alone. Raises ConfigError with what the device lacks."""
        runner = self.model_runner

        def step(tokens: int) -> None:
            for some in (tokens, 1):  # torch compiles functions anew for one, and all ranks would wait for that later
                runner._dummy_run(some, force_attention=True, skip_eplb=True)

        with self.warmup_mode():
            verify_forward_pass(runner.device.type, step)

    def verify_adapters(self, *sizes: int) -> None:
        """In steps of so many tokens, in each process by itself. Raises ConfigError if one would lack a part."""
        if self.vllm_config.lora_config is None:
            return
        with ElasticWorker.warmup_mode(self):
            for tokens in sizes:
                self.model_runner.lora_manager.verify_adapters_applied(self.model_runner, tokens)

    def connect(
        self,
        store: Store,
        prefix: str,
        group_rank: int,
        group_size: int,
        is_aborted: Callable[[], bool],
        page: HeartbeatPage,
    ) -> EpochConnections:
        """Meet the other members of an epoch, while it is not void. `page`: this rank's heartbeat. Raises PeerLost."""
        raise NotImplementedError

    @property
    def expert_mover(self) -> ExpertMover:
        """Moves experts between this rank and others."""
        state: ElasticEplbState = self.model_runner.eplb_state
        return state

    def get_expert_map(self) -> IntArray:
        """Expert ids that this rank's slots hold now, [layers, slots]."""
        return self.get_shard_expert_map()

    def get_shard_expert_map(self) -> IntArray:
        """Of these slots, those of this process."""
        state: ElasticEplbState = self.model_runner.eplb_state
        return state.get_expert_map(self.groups.ep.rank_in_group, get_rank_plan(self.vllm_config).slots_per_shard)

    def get_device_expert_map(self) -> torch.Tensor:
        """The same in a copy on the device, without waiting for it."""
        state: ElasticEplbState = self.model_runner.eplb_state
        return state.get_device_expert_map(
            self.groups.ep.rank_in_group, get_rank_plan(self.vllm_config).slots_per_shard
        )

    def get_layout(self) -> Layout | None:
        """Of this rank's experts. None where one process has them all for good."""
        return self.shard_layout

    @cached_property
    def shard_layout(self) -> Layout | None:
        """Of those of this process."""
        if not self.parallel_config.enable_eplb:
            return None
        # Where each rank has each expert once, none ever moves. Tokens go from rank to rank all the same.
        moving = get_rank_plan(self.vllm_config).slots != self.vllm_config.model_config.get_num_experts()
        slots: ExpertSlots = self.model_runner.expert_slots
        with set_current_vllm_config(self.vllm_config):
            return slots.get_layout(include_weights=moving)

    def find_wrong_slots(self, piece: int) -> list[SlotAssignment] | None:
        """Of a piece of the slots, those that do not hold the expert they stand for. None behind the last piece."""
        slots: ExpertSlots = self.model_runner.expert_slots
        with set_current_vllm_config(self.vllm_config):
            return slots.find_wrong_slots_in_piece(self.get_shard_expert_map(), piece)

    def prepare_expert_loads(self) -> None:
        """Once, while the rank starts."""
        if self.parallel_config.enable_eplb:  # else all experts are here for good
            others = max(1, self.groups.ep.world_size - 1)
            with set_current_vllm_config(self.vllm_config):
                self.direct_loader = DirectLoader.create(
                    self.model_runner.expert_slots, self.get_shard_expert_map(), others
                )

    def load_experts(self, loads: Iterable[SlotLoad], copies: HostCopies | None) -> LoadResult:
        """Carry out the loads of a regroup, outside a group."""
        loads = tuple(loads)
        if not loads:
            return LoadResult({}, ())
        with set_current_vllm_config(self.vllm_config):
            loaded = load_slots(self.model_runner.expert_slots, self.direct_loader, copies, loads)
        self.record_loaded_slots(SlotAssignment(load.layer, load.slot, load.expert) for load in loads)
        return loaded

    def dispatch_store_request(
        self, epoch: int, experts: Iterable[tuple[int, int, int]]
    ) -> Iterable[tuple[int, int, int]]:
        """Of the (layer, slot, expert) that this rank is to copy to host memory, those in slots of this process."""
        return experts

    def set_log_level(self, level: str) -> None:
        """Have all processes of this rank log from `level` on. Safe from any thread."""
        configure_logging(level)

    def set_rendezvous(self, rendezvous: Rendezvous) -> None:
        """Where the store of the next groups is. For workers that do not get theirs from the core."""

    def abort(self) -> int:
        """Break the connections of the group: frees this rank from a collective. Safe from any thread."""
        return self.groups.abort()

    def release(self) -> None:
        """Drop the connections of a group in which no step was begun."""
        self.groups.release()

    def record_loaded_slots(self, contents: Iterable[SlotAssignment]) -> None:
        """Slots have been filled, outside a group."""
        state: ElasticEplbState = self.model_runner.eplb_state
        state.record_loaded_slots(
            self.groups.ep.rank_in_group, get_rank_plan(self.vllm_config).slots_per_shard, contents
        )

    @property
    def random_state(self) -> tuple[Any, ...]:
        """Of all that draws where a request has no seed: runner V1 by torch, here and on a device, V2 by NumPy."""
        return torch.get_rng_state(), np.random.get_state()

    @random_state.setter
    def random_state(self, state: tuple[Any, ...]) -> None:
        torch.set_rng_state(state[0])
        np.random.set_state(state[1])

    def clear_requests(self) -> None:
        """What was computed in a rehearsal is of no use."""
        self.model_runner.clear_requests()

    def finish_steps(self) -> bool:
        """Wait until all processes of the rank are through with the steps so far. Returns whether none was cut."""
        return True

    def leave_group(self, keep_requests: bool = False) -> None:
        """After a fence: drop the broken connections, and all state of requests unless no step was cut."""
        self.groups.release()
        self.model_runner.release_group_resources()
        if not keep_requests:
            self.model_runner.clear_requests()

    def join_group(
        self,
        connections: EpochConnections,
        placement: Placement,
        hosts: Sequence[int] = (),
        expert_load: Load | None = None,
    ) -> None:
        """Adopt the group, size, rank and expert tables of a new epoch. Loads must be done before. `hosts`: as in
        `EpochGroups.locate`; `tokens`: as in `ElasticEplbState.adopt`."""
        self.groups.bind(connections)
        self.groups.set_topology(hosts)
        self.apply_placement(placement, expert_load)

    def apply_placement(self, placement: Placement, expert_load: Load | None = None) -> None:
        """Give layers and tables the size and rank of the group that is bound now, and `placement`."""
        set_data_parallel(self.parallel_config, self.groups.dp.world_size, self.groups.dp.rank_in_group)
        self.model_runner.set_dp_rank(self.groups.dp.rank_in_group)
        with set_current_vllm_config(self.vllm_config):
            self._reconfigure_layers(placement)
            runner = self.model_runner
            runner.eplb_state.reset_placement(
                runner.model_config, runner._moe_model, placement.physical_to_logical(), expert_load
            )

    def _reconfigure_layers(self, placement: Placement) -> None:
        moe = self.model_runner._moe_model
        physical = placement.slots_per_rank * len(placement.ranks)
        self.parallel_config.eplb_config.num_redundant_experts = physical - moe.num_logical_experts
        for runner in moe.moe_layers:
            config = replace(
                runner.moe_config,
                num_experts=physical,
                moe_parallel_config=replace(self._make_moe_parallel_config(runner.moe_config.sp_size), use_ep=True),
            )
            config.hidden_dim = runner.moe_config.hidden_dim
            config.intermediate_size_per_partition = runner.moe_config.intermediate_size_per_partition
            view = KernelIdMapper.for_layer(runner.routed_experts) if self.parallel_config.enable_eplb else None
            runner._set_moe_config(config)
            if view is not None:
                view.set_range(ExpertIdRange.from_layer(runner.routed_experts))
            _enable_dispatch(runner, config)
            maps = runner.routed_experts.expert_map_manager
            if maps._expert_map is None:  # a group of one has none, and vLLM's update wants one to start from
                maps._expert_map = torch.empty(0, dtype=torch.int32, device=self.model_runner.device)
        set_physical_expert_counts(moe, physical, placement.slots_per_rank // get_rank_plan(self.vllm_config).shards)
        self.groups.set_num_physical_experts(physical)

    def _make_moe_parallel_config(self, sp_size: int) -> FusedMoEParallelConfig:
        return FusedMoEParallelConfig.make(
            tp_size_=get_tp_group().world_size,
            pcp_size_=get_pcp_group().world_size,
            dp_size_=self.parallel_config.data_parallel_size,
            sp_size_=sp_size,
            vllm_parallel_config=self.parallel_config,
        )


def _enable_dispatch(layer: Any, config: FusedMoEConfig) -> None:
    """vLLM builds the experts of a rank that starts alone without a way to send tokens to others: give them one."""
    kernel = layer.routed_experts.quant_method.moe_kernel
    if config.moe_parallel_config.dp_size > 1 and isinstance(kernel.prepare_finalize, NO_DP_PREPARE_FINALIZE):
        kernel.impl.prepare_finalize = maybe_make_prepare_finalize(
            config, kernel.fused_experts.quant_config, allow_new_interface=True, use_monolithic=kernel.is_monolithic
        )


def set_data_parallel(config: ParallelConfig, size: int, rank: int) -> None:
    config.data_parallel_size = size
    config.data_parallel_rank = rank
    config.data_parallel_index = rank


@contextlib.contextmanager
def single_process_config(config: ParallelConfig) -> Iterator[None]:
    """Let vLLM build its default groups for this process only: one that spans more would be unusable after a death."""
    size, rank, index = config.data_parallel_size, config.data_parallel_rank, config.data_parallel_index
    set_data_parallel(config, 1, 0)
    try:
        with override_attrs(config, tensor_parallel_size=1, world_size=1):
            yield
    finally:
        set_data_parallel(config, size, rank)
        config.data_parallel_index = index


def get_driver_worker(executor: UniProcExecutor) -> ElasticWorker:
    """The worker object behind an executor that shares the process with the engine core."""
    worker = executor.driver_worker.worker
    assert isinstance(worker, ElasticWorker)
    return worker
