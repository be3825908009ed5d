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

from elastic_daemon.controller.protocol import Layout
from elastic_daemon.host.expert_copies import HostCopies
from elastic_daemon.placement import IntArray, Load, Placement, SlotLoad, initial
from elastic_daemon.rank.adapters import RankAdapters, leave_unadapted
from elastic_daemon.rank.experts.direct import DirectLoads
from elastic_daemon.rank.experts.eplb import ElasticEplbState
from elastic_daemon.rank.experts.expert_slots import ExpertSlots, SlotContent
from elastic_daemon.rank.experts.kernel_view import KernelView, Place, members_for_kernels, view_early
from elastic_daemon.rank.experts.loading import load_drafting, load_elastic
from elastic_daemon.rank.experts.moe_layers import resize, routed_layers
from elastic_daemon.rank.experts.proof import SameLayers, prove_step
from elastic_daemon.rank.experts.respread import Mover
from elastic_daemon.rank.experts.tiers import Loaded, load_slots
from elastic_daemon.rank.faults import transfer_fault
from elastic_daemon.rank.graph_outputs import GraphOutputs
from elastic_daemon.rank.groups.epoch_groups import EpochConnections, EpochGroups
from elastic_daemon.rank.groups.sharded import Shard, ShardedGroups
from elastic_daemon.rank.heartbeat import Page
from elastic_daemon.rank.rehearsal import group_sizes, own_tokens, step_tokens
from elastic_daemon.rank.step_state import StepState
from elastic_daemon.rank.stream_counters import StreamCounters
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.asked_logs import asked_of, let_through
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.changed import changed
from elastic_daemon.vllm_compat.graph_modes import pieces_hold_collectives
from elastic_daemon.vllm_compat.rank_plan import rank_plan
from elastic_daemon.wire.rank_messages import Rendezvous

log = structlog.get_logger(__name__)

ALONE = (MoEPrepareAndFinalizeNoDPEPModular, MoEPrepareAndFinalizeNoDPEPMonolithic)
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
    _step_state: StepState
    execute_model_state: Any
    """Of vLLM's runners: what the model has computed of a step whose tokens are yet to be sampled."""
    maybe_select_dummy_loras: Callable[..., contextlib.AbstractContextManager[None]]
    """Of vLLM's runners: says which adapters a step without requests is computed with."""
    reset_encoder_cache: Callable[[], None]
    """Of vLLM's runners: drops the features of pictures."""

    def load_elastic_model(self) -> torch.nn.Module:
        """The model with the experts of this rank's planned column."""
        self._loaded = load_elastic(self.vllm_config)
        return self._loaded.models[0]

    def _load_drafting(self, config: VllmConfig, model_config: ModelConfig, prefix: str) -> torch.nn.Module:
        self._loaded = load_drafting(config, model_config, prefix, self._loaded)
        return self._loaded.models[-1]

    def load_lora_model(self, model: torch.nn.Module, vllm_config: VllmConfig, device: torch.device) -> torch.nn.Module:
        """Called by vLLM's runners where adapters are served."""
        self.lora_manager = RankAdapters(vllm_config, device, getattr(model, "embedding_modules", {}))
        return self.lora_manager.create_lora_manager(model, vllm_config)

    def sample_tokens(self, grammar_output: Any) -> Any:
        """vLLM's runners score the prompts of a step here, too."""
        step = self.execute_model_state
        adapted = self.vllm_config.lora_config is not None and step is not None
        with self.lora_manager.scoring(step.hidden_states) if adapted else contextlib.nullcontext():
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

    def balance(self) -> None:
        """Set up expert slots and load balancing over what is loaded."""
        self._moe_model = self._loaded.experts
        for drafting in self._loaded.models[1:]:
            leave_unadapted(drafting)
        modules = (module for model in self._loaded.models for module in model.modules())
        self._step_state = StepState([*modules, *(layer.shared_experts for layer in self._moe_model.moe_layers)])
        compilation = self.vllm_config.compilation_config
        largest_graph = compilation.max_cudagraph_capture_size
        within_graphs = not self.parallel_config.enable_eplb or pieces_hold_collectives(self.vllm_config)
        if largest_graph and compilation.cudagraph_mode.has_piecewise_cudagraphs() and not within_graphs:
            outputs = GraphOutputs(largest_graph)
            for number, layer in enumerate(self._moe_model.moe_layers):
                outputs.keep_of(number, layer)
        self.expert_slots = self._loaded.slots
        self.eplb_state = ElasticEplbState(self.parallel_config, self.device)
        self.eplb_state.on_transfer = transfer_fault(rank_plan(self.vllm_config).rank)
        made_for = get_ep_group().world_size * rank_plan(self.vllm_config).own_slots
        table = self._loaded.placed.physical_to_logical()[:, :made_for]
        self.eplb_state.adopt(self.model_config, self._moe_model, table)

    @torch.inference_mode()  # as the steps that made it: what they allocate can be changed nowhere else
    def forget_requests(self) -> None:
        """Drop all state of requests and of a step cut short. The scheduler admits all anew after a regroup."""
        self._step_state.drop()
        self.reset_encoder_cache()  # the scheduler counts none as encoded, and would never have these freed
        self._forget_requests()

    def _forget_requests(self) -> None:
        """What depends on the generation of vLLM's model runner."""
        raise NotImplementedError

    def forget_group(self) -> None:
        """Drop what holds on to the connections of an epoch."""

    def take_position(self, position: int) -> None:
        """This rank is at dense `position` of its group from now on."""


class ElasticWorker:
    """What a worker of vLLM is given so that its groups belong to an epoch."""

    vllm_config: VllmConfig
    parallel_config: ParallelConfig
    model_runner: Any
    groups: EpochGroups
    determine_available_memory: Callable[[], int]
    """Of vLLM's workers: bytes for the KV cache."""
    counters: StreamCounters | None = None
    """Counts collectives on a device, where there is one."""

    def install_groups(self, device: torch.device) -> None:
        """Replace vLLM's groups of this rank alone by ones that an epoch can bind."""
        plan = rank_plan(self.vllm_config)
        set_data_parallel(self.parallel_config, len(plan.members), plan.position)
        if plan.shards == 1:
            self.groups = EpochGroups.install(plan.position, len(plan.members), device)
        else:
            shard = Shard(plan.shard, plan.shards)
            self.groups = ShardedGroups.install_shard(plan.position, len(plan.members), shard, device)
        self.groups.bound_ids(plan.slots * len(plan.members))

    def load_model(self, *arguments: Any, **options: Any) -> None:
        """If kernels are made for a part of the planned group, it goes on as if that had grown."""
        let_through(asked_of(self.vllm_config))
        plan, parallel = rank_plan(self.vllm_config), self.parallel_config
        load = partial(super().load_model, *arguments, **options)  # type: ignore[misc]  # of vLLM's worker
        experts = self.vllm_config.model_config.get_num_experts()
        members = members_for_kernels(len(plan.members), plan.slots, experts)
        if members == len(plan.members):
            load()
            if parallel.enable_eplb:
                with set_current_vllm_config(self.vllm_config):
                    view_early(routed_layers(self.model_runner._moe_model))
            return
        set_data_parallel(parallel, members, plan.position % members)
        parallel.eplb_config.num_redundant_experts = members * plan.slots - experts
        with self.groups.rehearsal(plan.position % members, members):
            load()
        self.adopt_group(self.model_runner._loaded.placed)

    def initialize_from_config(self, kv_cache_config: Any) -> None:
        super().initialize_from_config(kv_cache_config)  # type: ignore[misc]  # of vLLM's worker
        VLLM.copy_whole_blocks(self.model_runner.kv_caches)

    def rehearse(self) -> None:
        """Run the model alone for this group and those after a loss or two. Experts stay where they are, so that what
        comes out is of no use. Needs the KV cache, and no connections; all is as before afterwards.

        Raises ConfigError if some steps go past expert layers."""
        started = time.monotonic()
        plan, runner = rank_plan(self.vllm_config), self.model_runner
        experts, layers = runner._moe_model.num_logical_experts, len(runner._moe_model.moe_layers)
        chosen = runner._moe_model.moe_layers[0].moe_config.experts_per_token
        most = self.vllm_config.scheduler_config.max_num_batched_tokens
        sizes: tuple[int, ...] = ()
        if self.parallel_config.enable_eplb:  # else no loss leaves a group
            sizes = group_sizes(len(plan.members), math.ceil(experts / plan.slots))
        same_layers = SameLayers(routed_layers(runner._moe_model))
        for members in sizes:
            position = min(plan.position, members - 1)
            with self.groups.rehearsal(position, members):
                self.adopt_group(initial(experts, layers, range(members), plan.slots))
                ids = KernelView.of(runner._moe_model.moe_layers[0].routed_experts).ids
                for tokens in step_tokens(members, most, ids, chosen):
                    own = math.ceil(tokens / members)
                    missing = own * members - tokens
                    with self.groups.rehearsal(position, members, missing=missing), same_layers.step(own, members):
                        runner._dummy_run(own, skip_eplb=True)
        self.adopt_group(runner._loaded.placed)
        with ElasticWorker.rehearsal(self), torch.inference_mode():
            for own in own_tokens(most) if sizes else ():
                _, of_requests = runner._dummy_run(own, skip_eplb=True)
                runner.get_model().compute_logits(of_requests)
        log.info("groups_rehearsed", sizes=sizes, seconds=round(time.monotonic() - started, 3))

    def rehearsal(self) -> contextlib.AbstractContextManager[None]:
        """Steps meanwhile seem to be those of the planned group."""
        plan = rank_plan(self.vllm_config)
        return self.groups.rehearsal(plan.position, len(plan.members))

    def compile_or_warm_up_model(self) -> Any:
        """vLLM then seeds a rank by its place in the group. One that came back would repeat the samples that clients
        got before, or draw the same as a peer that started in that place."""
        times = super().compile_or_warm_up_model()  # type: ignore[misc]  # of vLLM's worker
        set_random_seed(self.vllm_config.model_config.seed, rank_plan(self.vllm_config).incarnation - 1)
        return times

    def prove_step(self) -> None:
        """Run the model alone. Raises ConfigError with what the device lacks."""
        runner = self.model_runner

        def step(tokens: int) -> None:
            for some in (tokens, 1):  # torch compiles functions anew for one, and all ranks would wait for that later
                runner._dummy_run(some, force_attention=True, skip_eplb=True)

        with self.rehearsal():
            prove_step(runner.device.type, step)

    def prove_adapters(self, *sizes: int) -> None:
        """In steps of so many tokens, in each process by itself. Raises ConfigError if one would lack a part."""
        if self.vllm_config.lora_config is None:
            return
        with ElasticWorker.rehearsal(self):
            for tokens in sizes:
                self.model_runner.lora_manager.prove_step(self.model_runner, tokens)

    def connect(
        self, store: Store, prefix: str, position: int, members: int, is_void: Callable[[], bool], page: Page
    ) -> EpochConnections:
        """Meet the other members of an epoch, while it is not void. `page`: this rank's heartbeat. Raises PeerLost."""
        raise NotImplementedError

    @property
    def mover(self) -> Mover:
        """Moves experts between this rank and others."""
        state: ElasticEplbState = self.model_runner.eplb_state
        return state

    def column(self) -> IntArray:
        """Expert ids that this rank's slots hold now, [layers, slots]."""
        return self.own_column()

    def own_column(self) -> IntArray:
        """Of these slots, those of this process."""
        state: ElasticEplbState = self.model_runner.eplb_state
        return state.column(self.groups.ep.rank_in_group, rank_plan(self.vllm_config).own_slots)

    def device_column(self) -> torch.Tensor:
        """The same in a copy on the device, without waiting for it."""
        state: ElasticEplbState = self.model_runner.eplb_state
        return state.device_column(self.groups.ep.rank_in_group, rank_plan(self.vllm_config).own_slots)

    def layout(self) -> Layout | None:
        """Of this rank's experts. None where one process has them all for good."""
        return self.own_layout

    @cached_property
    def own_layout(self) -> Layout | None:
        """Of those of this process."""
        if not self.parallel_config.enable_eplb:
            return None
        # Where each rank has each expert once, none ever moves. Tokens go from rank to rank all the same.
        moving = rank_plan(self.vllm_config).slots != self.vllm_config.model_config.get_num_experts()
        slots: ExpertSlots = self.model_runner.expert_slots
        with set_current_vllm_config(self.vllm_config):
            return slots.layout(moving=moving)

    def wrong_slots(self, piece: int) -> list[SlotContent] | None:
        """Of a piece of the slots, those that do not hold the expert they stand for. None behind the last piece."""
        slots: ExpertSlots = self.model_runner.expert_slots
        with set_current_vllm_config(self.vllm_config):
            return slots.wrong_in_piece(self.own_column(), piece)

    def prepare_loads(self) -> None:
        """Once, while the rank starts."""
        if self.parallel_config.enable_eplb:  # else all experts are here for good
            others = max(1, self.groups.ep.world_size - 1)
            with set_current_vllm_config(self.vllm_config):
                self.direct = DirectLoads.prepared(self.model_runner.expert_slots, self.own_column(), others)

    def load(self, loads: Iterable[SlotLoad], copies: HostCopies | None) -> Loaded:
        """Carry out the loads of a regroup, outside a group."""
        loads = tuple(loads)
        if not loads:
            return Loaded({}, ())
        with set_current_vllm_config(self.vllm_config):
            loaded = load_slots(self.model_runner.expert_slots, self.direct, copies, loads)
        self.loaded(SlotContent(load.layer, load.slot, load.expert) for load in loads)
        return loaded

    def own_to_store(self, epoch: int, experts: Iterable[tuple[int, int, int]]) -> Iterable[tuple[int, int, int]]:
        """Of the (layer, slot, expert) that this rank is to copy to host memory, those in slots of this process."""
        return experts

    def log_from(self, level: str) -> None:
        """Have all processes of this rank log from `level` on. Safe from any thread."""
        configure_logging(level)

    def meet_at(self, place: Rendezvous) -> None:
        """Where the store of the next groups is. For workers that do not get theirs from the core."""

    def abort(self) -> int:
        """Break the connections of the group: frees this rank from a collective. Safe from any thread."""
        return self.groups.abort()

    def release(self) -> None:
        """Drop the connections of a group in which no step was begun."""
        self.groups.release()

    def loaded(self, contents: Iterable[SlotContent]) -> None:
        """Slots have been filled, outside a group."""
        state: ElasticEplbState = self.model_runner.eplb_state
        state.loaded(self.groups.ep.rank_in_group, rank_plan(self.vllm_config).own_slots, contents)

    @property
    def random_state(self) -> tuple[Any, ...]:
        """Of all that draws where a request has no seed: runner V1 by torch, here and on a device, V2 by NumPy."""
        return torch.get_rng_state(), np.random.get_state()

    @random_state.setter
    def random_state(self, state: tuple[Any, ...]) -> None:
        torch.set_rng_state(state[0])
        np.random.set_state(state[1])

    def forget_requests(self) -> None:
        """What was computed in a rehearsal is of no use."""
        self.model_runner.forget_requests()

    def end_steps(self) -> bool:
        """Wait until all processes of the rank are through with the steps so far. Returns whether none was cut."""
        return True

    def leave_group(self, keep_requests: bool = False) -> None:
        """After a fence: drop the broken connections, and all state of requests unless no step was cut."""
        self.groups.release()
        self.model_runner.forget_group()
        if not keep_requests:
            self.model_runner.forget_requests()

    def join_group(
        self, connections: EpochConnections, placement: Placement, hosts: Sequence[int] = (), tokens: Load | None = None
    ) -> None:
        """Adopt the group, size, rank and expert tables of a new epoch. Loads must be done before. `hosts`: as in
        `EpochGroups.locate`; `tokens`: as in `ElasticEplbState.adopt`."""
        self.groups.bind(connections)
        self.groups.locate(hosts)
        self.adopt_group(placement, tokens)

    def adopt_group(self, placement: Placement, tokens: Load | None = None) -> None:
        """Give layers and tables the size and rank of the group that is bound now, and `placement`."""
        set_data_parallel(self.parallel_config, self.groups.dp.world_size, self.groups.dp.rank_in_group)
        self.model_runner.take_position(self.groups.dp.rank_in_group)
        with set_current_vllm_config(self.vllm_config):
            self._reconfigure_layers(placement)
            runner = self.model_runner
            runner.eplb_state.adopt(runner.model_config, runner._moe_model, placement.physical_to_logical(), tokens)

    def _reconfigure_layers(self, placement: Placement) -> None:
        moe = self.model_runner._moe_model
        physical = placement.slots_per_rank * len(placement.ranks)
        self.parallel_config.eplb_config.num_redundant_experts = physical - moe.num_logical_experts
        for runner in moe.moe_layers:
            config = replace(
                runner.moe_config,
                num_experts=physical,
                moe_parallel_config=replace(self._moe_parallel_config(runner.moe_config.sp_size), use_ep=True),
            )
            config.hidden_dim = runner.moe_config.hidden_dim
            config.intermediate_size_per_partition = runner.moe_config.intermediate_size_per_partition
            view = KernelView.of(runner.routed_experts) if self.parallel_config.enable_eplb else None
            runner._set_moe_config(config)
            if view is not None:
                view.follow(Place.of(runner.routed_experts))
            _let_dispatch(runner, config)
            maps = runner.routed_experts.expert_map_manager
            if maps._expert_map is None:  # a group of one has none, and vLLM's update wants one to start from
                maps._expert_map = torch.empty(0, dtype=torch.int32, device=self.model_runner.device)
        resize(moe, physical, placement.slots_per_rank // rank_plan(self.vllm_config).shards)
        self.groups.bound_ids(physical)

    def _moe_parallel_config(self, sequence_parts: int) -> FusedMoEParallelConfig:
        return FusedMoEParallelConfig.make(
            tp_size_=get_tp_group().world_size,
            pcp_size_=get_pcp_group().world_size,
            dp_size_=self.parallel_config.data_parallel_size,
            sp_size_=sequence_parts,
            vllm_parallel_config=self.parallel_config,
        )


def _let_dispatch(layer: Any, config: FusedMoEConfig) -> None:
    """vLLM builds the experts of a rank that starts alone without a way to send tokens to others: give them one."""
    kernel = layer.routed_experts.quant_method.moe_kernel
    if config.moe_parallel_config.dp_size > 1 and isinstance(kernel.prepare_finalize, ALONE):
        kernel.impl.prepare_finalize = maybe_make_prepare_finalize(
            config, kernel.fused_experts.quant_config, allow_new_interface=True, use_monolithic=kernel.is_monolithic
        )


def set_data_parallel(config: ParallelConfig, size: int, rank: int) -> None:
    config.data_parallel_size = size
    config.data_parallel_rank = rank
    config.data_parallel_index = rank


@contextlib.contextmanager
def alone(config: ParallelConfig) -> Iterator[None]:
    """Let vLLM build its default groups for this process only: one that spans more would be unusable after a death."""
    size, rank, index = config.data_parallel_size, config.data_parallel_rank, config.data_parallel_index
    set_data_parallel(config, 1, 0)
    try:
        with changed(config, tensor_parallel_size=1, world_size=1):
            yield
    finally:
        set_data_parallel(config, size, rank)
        config.data_parallel_index = index


def executor_worker(executor: UniProcExecutor) -> ElasticWorker:
    """The worker object behind an executor that shares the process with the engine core."""
    worker = executor.driver_worker.worker
    assert isinstance(worker, ElasticWorker)
    return worker
