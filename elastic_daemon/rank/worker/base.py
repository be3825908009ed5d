"""Device-independent mixins for vLLM's workers and model runners, which let them leave and join groups."""

import contextlib
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, cast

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

from elastic_daemon.controller.placement import EMPTY, IntArray, Load, Placement, SlotLoad, initial
from elastic_daemon.controller.protocol import Layout
from elastic_daemon.node.expert_copies.files import HostCopies
from elastic_daemon.patches import sampling_params
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.cuda_graphs.static_outputs import StaticMoEOutputs
from elastic_daemon.rank.distributed.epoch_groups import EpochConnections, EpochGroups
from elastic_daemon.rank.distributed.tp_groups import TPEpochGroups, TPShard
from elastic_daemon.rank.errors import is_device_fault, summarize_error
from elastic_daemon.rank.experts.direct_load import DirectLoader
from elastic_daemon.rank.experts.eplb import ElasticEplbState
from elastic_daemon.rank.experts.initial_load import load_draft_model, load_target_model
from elastic_daemon.rank.experts.kernel_view import ExpertIdRange, KernelIdMapper, get_kernel_group_size
from elastic_daemon.rank.experts.moe_layers import get_routed_experts, set_physical_expert_counts
from elastic_daemon.rank.experts.respread import ExpertMover
from elastic_daemon.rank.experts.restore import LoadResult, load_slots
from elastic_daemon.rank.experts.slots import ExpertSlots, SlotAssignment
from elastic_daemon.rank.experts.verify import MoELayerCoverageCheck, verify_forward_pass
from elastic_daemon.rank.fault_injection import make_transfer_fault_hook
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage
from elastic_daemon.rank.heartbeat.stream_counters import StreamCounters
from elastic_daemon.rank.integrity.model_weights import ModelWeightChecker
from elastic_daemon.rank.integrity.weights import UncheckedWeights, WeightChecker
from elastic_daemon.rank.lora.manager import ElasticWorkerLoRAManager, strip_lora_layers
from elastic_daemon.rank.warmup_sizes import get_group_token_counts, get_local_token_counts, get_warmup_group_sizes
from elastic_daemon.rank.worker.abort_cleanup import ModelStepState
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.cuda_graphs import piecewise_graphs_have_collectives
from elastic_daemon.vllm_compat.rank_plan import get_rank_plan, supports_light_start
from elastic_daemon.vllm_compat.request_logging import enable_info_logging, get_requested_loggers
from elastic_daemon.vllm_compat.transient_errors import is_transient
from elastic_daemon.wire.rank_messages import Rendezvous

log = structlog.get_logger(__name__)

NO_DP_PREPARE_FINALIZE = (MoEPrepareAndFinalizeNoDPEPModular, MoEPrepareAndFinalizeNoDPEPMonolithic)
"""The prepare/finalize classes that vLLM uses in a single-rank group."""


class ElasticModelRunner:
    """A mixin for vLLM's model runners that lets the expert placement and the group size change at run time."""

    vllm_config: VllmConfig
    parallel_config: ParallelConfig
    model_config: Any
    device: torch.device
    eplb_state: ElasticEplbState
    expert_slots: ExpertSlots
    weight_checker: ModelWeightChecker | None = None
    weight_checker_error: str | None = None  # why no references could be taken at load
    _moe_model: MixtureOfExperts
    _step_state: ModelStepState
    execute_model_state: Any
    maybe_select_dummy_loras: Callable[..., contextlib.AbstractContextManager[None]]
    reset_encoder_cache: Callable[[], None]

    def load_elastic_model(self) -> torch.nn.Module:
        """Load the model with the experts of this rank's planned expert map."""
        self._loaded_models = load_target_model(self.vllm_config)
        return self._loaded_models.models[0]

    def _load_draft_model(self, config: VllmConfig, model_config: ModelConfig, prefix: str) -> torch.nn.Module:
        self._loaded_models = load_draft_model(config, model_config, prefix, self._loaded_models)
        return self._loaded_models.models[-1]

    def load_lora_model(self, model: torch.nn.Module, vllm_config: VllmConfig, device: torch.device) -> torch.nn.Module:
        self.lora_manager = ElasticWorkerLoRAManager(vllm_config, device, getattr(model, "embedding_modules", {}))
        return self.lora_manager.create_lora_manager(model, vllm_config)

    def sample_tokens(self, grammar_output: Any) -> Any:
        """Sample in the LoRA context for prompt logprobs, which vLLM's runners also compute here."""
        step = self.execute_model_state
        has_lora = self.vllm_config.lora_config is not None and step is not None
        with self.lora_manager.prompt_logprobs_context(step.hidden_states) if has_lora else contextlib.nullcontext():
            return super().sample_tokens(grammar_output)  # type: ignore[misc]  # mixin

    @contextlib.contextmanager
    def maybe_dummy_run_with_lora(
        self,
        lora_config: Any,
        num_scheduled_tokens: Any,
        num_sampled_tokens: Any,
        remove_lora: bool = True,
        num_active_loras: int = 0,
        **kwargs: Any,
    ) -> Iterator[None]:
        """Keep the loaded adapters through a dummy run that needs none.

        vLLM's version always removes all adapters, so a rank would reload them after every idle step.
        """
        context: contextlib.AbstractContextManager[None]
        if lora_config is not None and not num_active_loras:
            context = self.maybe_select_dummy_loras(
                lora_config, num_scheduled_tokens, num_sampled_tokens=num_sampled_tokens
            )
        else:
            if lora_config is not None and remove_lora:
                self.lora_manager.remove_all_adapters()  # earlier than vLLM, whose dummy adapters reuse their ids
            context = super().maybe_dummy_run_with_lora(  # type: ignore[misc]  # mixin
                lora_config, num_scheduled_tokens, num_sampled_tokens, remove_lora, num_active_loras, **kwargs
            )
        with context:
            yield

    def init_expert_state(self) -> None:
        """Set up the expert slots and load balancing for the loaded models."""
        self._moe_model = self._loaded_models.experts
        for draft_model in self._loaded_models.models[1:]:
            strip_lora_layers(draft_model)
        modules = (module for model in self._loaded_models.models for module in model.modules())
        self._step_state = ModelStepState([*modules, *(layer.shared_experts for layer in self._moe_model.moe_layers)])
        compilation = self.vllm_config.compilation_config
        largest_graph = compilation.max_cudagraph_capture_size
        within_graphs = not self.parallel_config.enable_eplb or piecewise_graphs_have_collectives(self.vllm_config)
        if largest_graph and compilation.cudagraph_mode.has_piecewise_cudagraphs() and not within_graphs:
            outputs = StaticMoEOutputs(largest_graph)
            for index, layer in enumerate(self._moe_model.moe_layers):
                outputs.wrap_layer(index, layer)
        self.expert_slots = self._loaded_models.slots
        self.eplb_state = ElasticEplbState(self.parallel_config, self.device)
        plan = get_rank_plan(self.vllm_config)
        if plan.integrity_checks:
            slots = self.expert_slots if self.parallel_config.enable_eplb else None
            references = Path(plan.scratch_dir, f"references-{os.getppid()}-{plan.shard}-{plan.shards}")
            try:
                self.weight_checker = ModelWeightChecker(self._loaded_models.models, slots, self.device, references)
                self.eplb_state.weight_checker = self.weight_checker
            except Exception as error:  # counts as a failed self-test
                self.weight_checker_error = summarize_error(error)
                self.drop_weight_checks()
        self.eplb_state.on_transfer = make_transfer_fault_hook(plan.rank)
        num_slots = get_ep_group().world_size * plan.slots_per_shard
        table = self._loaded_models.placement.physical_to_logical()[:, :num_slots]
        self.eplb_state.reset_placement(self.model_config, self._moe_model, table)

    def drop_weight_checks(self) -> None:
        """Stop computing checksums. Transfers keep their format, because the other ranks may have checks."""
        slots = self.expert_slots
        self.weight_checker = slots.checker = None
        experts = slots.get_all_weights() if self.parallel_config.enable_eplb else []
        try:
            self.eplb_state.weight_checker = UncheckedWeights([weights for _, weights in experts])
        except Exception as error:
            if is_transient(error) or is_device_fault(error):
                raise
            self.eplb_state.weight_checker = None  # this layout can have no references, on any rank

    @torch.inference_mode()  # tensors that a step created can only be modified in inference mode
    def clear_requests(self) -> None:
        """Drop all state of requests and of an aborted step. The scheduler readmits the requests after a regroup."""
        self._step_state.reset()
        self.reset_encoder_cache()  # the scheduler has reset its side, and would never free these entries
        self._clear_request_state()

    def _clear_request_state(self) -> None:
        raise NotImplementedError

    def release_group_resources(self) -> None:
        """Release everything that refers to the connections of an epoch."""

    def set_dp_rank(self, group_rank: int) -> None:
        """Update the runner's copies of this rank's index in the group."""


class ElasticWorker:
    """A mixin for vLLM's workers whose process groups are rebound in each epoch."""

    vllm_config: VllmConfig
    parallel_config: ParallelConfig
    model_runner: Any
    groups: EpochGroups
    determine_available_memory: Callable[[], int]
    stream_counters: StreamCounters | None = None

    def install_groups(self, device: torch.device) -> None:
        """Replace vLLM's single-process groups with groups that an epoch can bind."""
        plan = get_rank_plan(self.vllm_config)
        set_data_parallel(self.parallel_config, len(plan.members), plan.position)
        if plan.shards == 1:
            self.groups = EpochGroups.install(plan.position, len(plan.members), device)
        else:
            shard = TPShard(plan.shard, plan.shards)
            self.groups = TPEpochGroups.install_shard(plan.position, len(plan.members), shard, device)
        self.groups.set_num_physical_experts(plan.slots * len(plan.members))

    def load_model(self, *args: Any, **kwargs: Any) -> None:
        """Load the model. If the kernels need a smaller group than planned, load for that size and then scale up."""
        sampling_params.install()  # for the engine core, which shares this process and decodes the requests
        enable_info_logging(get_requested_loggers(self.vllm_config))
        plan, parallel = get_rank_plan(self.vllm_config), self.parallel_config
        load = partial(super().load_model, *args, **kwargs)  # type: ignore[misc]  # mixin
        num_experts = self.vllm_config.model_config.get_num_experts()
        size = get_kernel_group_size(len(plan.members), plan.slots, num_experts)
        if size == len(plan.members):
            load()
            if parallel.enable_eplb:  # before the first step, which tunes the kernels and sizes their workspace
                with set_current_vllm_config(self.vllm_config):
                    for layer in get_routed_experts(self.model_runner._moe_model):
                        KernelIdMapper.for_layer(layer)
            return
        set_data_parallel(parallel, size, plan.position % size)
        parallel.eplb_config.num_redundant_experts = size * plan.slots - num_experts
        with self.groups.warmup_mode(plan.position % size, size):
            load()
        self.apply_placement(self.model_runner._loaded_models.placement)

    def initialize_from_config(self, kv_cache_config: Any) -> None:
        super().initialize_from_config(kv_cache_config)  # type: ignore[misc]  # mixin
        VLLM.sort_caches_for_block_copy(self.model_runner.kv_caches)

    def warm_up_group_sizes(self) -> None:
        """Run dummy steps for the planned group size and for the sizes after one or two losses.

        This needs the KV cache but no connections. No expert moves, so the outputs are meaningless, and the placement
        is restored afterwards. Raises ConfigError if some batch sizes bypass MoE layers.
        """
        started = time.monotonic()
        plan, runner = get_rank_plan(self.vllm_config), self.model_runner
        num_experts, layers = runner._moe_model.num_logical_experts, runner._moe_model.moe_layers
        top_k = layers[0].moe_config.experts_per_token
        max_tokens = self.vllm_config.scheduler_config.max_num_batched_tokens
        sizes: tuple[int, ...] = ()
        if self.parallel_config.enable_eplb:  # otherwise no group survives a loss
            sizes = get_warmup_group_sizes(len(plan.members), math.ceil(num_experts / plan.slots))
        coverage = MoELayerCoverageCheck(get_routed_experts(runner._moe_model))
        for size in sizes:
            rank = min(plan.position, size - 1)
            with self.groups.warmup_mode(rank, size):
                self.apply_placement(initial(num_experts, len(layers), range(size), plan.slots))
                num_ids = KernelIdMapper.for_layer(layers[0].routed_experts).num_kernel_ids
                for total in get_group_token_counts(size, max_tokens, num_ids, top_k):
                    tokens = math.ceil(total / size)
                    short = tokens * size - total
                    with self.groups.warmup_mode(rank, size, num_short_ranks=short), coverage.check_step(tokens, size):
                        runner._dummy_run(tokens, skip_eplb=True)
        self.apply_placement(runner._loaded_models.placement)
        with ElasticWorker.warmup_mode(self), torch.inference_mode():
            for tokens in get_local_token_counts(max_tokens) if sizes else ():
                _, last_hidden_states = runner._dummy_run(tokens, skip_eplb=True)
                runner.get_model().compute_logits(last_hidden_states)
        log.info("groups_warmed_up", sizes=sizes, seconds=round(time.monotonic() - started, 3))

    def warmup_mode(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which steps run without peers, but with the shapes of the planned group."""
        plan = get_rank_plan(self.vllm_config)
        return self.groups.warmup_mode(plan.position, len(plan.members))

    def compile_or_warm_up_model(self) -> Any:
        """Warm up, then seed the rank by its incarnation.

        vLLM seeds by position in the group, so a restarted rank would repeat its own or a peer's samples.
        """
        times = super().compile_or_warm_up_model()  # type: ignore[misc]  # mixin
        set_random_seed(self.vllm_config.model_config.seed, get_rank_plan(self.vllm_config).incarnation - 1)
        return times

    def verify_step(self) -> None:
        """Run the model without peers. Raise ConfigError if the device cannot run it."""
        runner = self.model_runner

        def step(tokens: int) -> None:
            for size in (tokens, 1):  # torch.compile specializes on size 1, and all ranks would wait for that later
                runner._dummy_run(size, force_attention=True, skip_eplb=True)

        with self.warmup_mode():
            verify_forward_pass(runner.device.type, step)

    def verify_adapters(self, *sizes: int) -> None:
        """Raise ConfigError if steps of these sizes skip a part of a LoRA adapter. Each shard checks on its own."""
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
        """Connect to the other ranks of an epoch. Raise PeerLost on failure, or once `is_aborted` returns True."""
        raise NotImplementedError

    @property
    def _eplb_state(self) -> ElasticEplbState:
        return cast(ElasticEplbState, self.model_runner.eplb_state)

    @property
    def _shard_slots(self) -> tuple[int, int]:
        """This process's index in the expert-parallel group, and its number of slots."""
        return self.groups.ep.rank_in_group, get_rank_plan(self.vllm_config).slots_per_shard

    @property
    def expert_mover(self) -> ExpertMover:
        return self._eplb_state

    def get_expert_map(self) -> IntArray:
        """Return the expert in each slot of the whole rank, as [layers, slots]."""
        return self.get_shard_expert_map()

    def get_shard_expert_map(self) -> IntArray:
        """Return the expert in each slot of this process."""
        return self._eplb_state.get_expert_map(*self._shard_slots)

    def get_device_expert_map(self) -> torch.Tensor:
        """Return a copy of this process's expert map on the device, without synchronizing."""
        return self._eplb_state.get_device_expert_map(*self._shard_slots)

    def get_layout(self) -> Layout | None:
        """Return the memory layout of the rank's experts, or None without expert parallelism."""
        return self.shard_layout

    @cached_property
    def shard_layout(self) -> Layout | None:
        if not self.parallel_config.enable_eplb:
            return None
        # If every rank holds every expert, weights never move, but ranks still exchange tokens.
        experts_move = get_rank_plan(self.vllm_config).slots != self.vllm_config.model_config.get_num_experts()
        slots: ExpertSlots = self.model_runner.expert_slots
        with set_current_vllm_config(self.vllm_config):
            return slots.get_layout(include_weights=experts_move, include_state=supports_light_start(self.vllm_config))

    def find_wrong_slots(self, chunk: int) -> list[SlotAssignment] | None:
        """Return the slots of a chunk that do not hold their expert's weights, or None after the last chunk."""
        slots: ExpertSlots = self.model_runner.expert_slots
        with set_current_vllm_config(self.vllm_config):
            return slots.find_wrong_slots_in_piece(self.get_shard_expert_map(), chunk)

    def prepare_expert_loads(self) -> None:
        """Create the loader that repairs use. Called once, at startup."""
        if self.parallel_config.enable_eplb:  # otherwise experts never move
            slots, num_peers = self.model_runner.expert_slots, max(1, self.groups.ep.world_size - 1)
            with set_current_vllm_config(self.vllm_config):
                self.direct_loader = DirectLoader.create(slots, self.get_shard_expert_map(), num_peers)

    def start_weight_checks(self, constants: Mapping[str, torch.Tensor]) -> WeightChecker:
        """Complete the references that were taken at load, and add `constants`. Called once, after all warm-up."""
        runner = self.model_runner
        checker: ModelWeightChecker = runner.weight_checker
        checker.add_derived_weights(runner.lora_manager if self.vllm_config.lora_config is not None else None)
        checker.add_dense(constants)
        if checker.experts:
            runner.expert_slots.checker = checker
        return checker

    def drop_weight_checks(self) -> None:
        """Undo `start_weight_checks`, or any part of it."""
        self.model_runner.drop_weight_checks()
        if self.vllm_config.lora_config is not None:
            self.model_runner.lora_manager.observe_activations(lambda _slot, _adapter: None)

    def load_experts(self, loads: Iterable[SlotLoad], copies: HostCopies | None) -> LoadResult:
        """Load the experts of a repair plan, while the rank is parked."""
        loads = tuple(loads)
        if not loads:
            return LoadResult({}, ())
        with set_current_vllm_config(self.vllm_config):
            loaded = load_slots(self.model_runner.expert_slots, self.direct_loader, copies, loads)
        contents = (SlotAssignment(load.layer, load.slot, load.expert) for load in loads)
        self._eplb_state.record_loaded_slots(*self._shard_slots, contents)
        return loaded

    def dispatch_store_request(
        self, epoch: int, experts: Iterable[tuple[int, int, int]]
    ) -> Iterable[tuple[int, int, int]]:
        """Return the (layer, slot, expert) triples that this process must copy to host memory itself."""
        return experts

    def set_log_level(self, level: str) -> None:
        """Set the log level in all processes of the rank. Thread-safe."""
        configure_logging(level)

    def set_rendezvous(self, rendezvous: Rendezvous) -> None:
        """Pass the rendezvous store's address to the TP workers, if there are any."""

    def abort(self) -> int:
        """Break the group's connections to interrupt a collective, and return their number. Thread-safe."""
        return self.groups.abort()

    def release(self) -> None:
        """Close the connections of a group that has not run a step."""
        self.groups.release()

    @property
    def random_state(self) -> tuple[Any, ...]:
        """The generator states for unseeded requests. Runner V1 samples with torch, and V2 with NumPy."""
        return torch.get_rng_state(), np.random.get_state()

    @random_state.setter
    def random_state(self, state: tuple[Any, ...]) -> None:
        torch.set_rng_state(state[0])
        np.random.set_state(state[1])

    def clear_requests(self) -> None:
        self.model_runner.clear_requests()

    def finish_steps(self) -> bool:
        """Wait until all shards have finished their steps. Return False if a step was aborted."""
        return True

    def leave_group(self, keep_requests: bool = False) -> None:
        """Close the broken connections after a fence, and drop all request state unless `keep_requests` is set."""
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
        """Bind the connections of a new epoch and apply its placement, whose experts must already be loaded.

        `hosts` is passed to `EpochGroups.set_topology`, and `expert_load` to `ElasticEplbState.reset_placement`.
        """
        self.groups.bind(connections)
        self.groups.set_topology(hosts)
        self.apply_placement(placement, expert_load)
        slots: ExpertSlots = self.model_runner.expert_slots
        if slots.checker is not None:  # a repair leaves a damaged slot empty if its expert has another replica
            index, count = self._shard_slots
            expert_map = placement.physical_to_logical()[:, index * count : (index + 1) * count]
            for layer, slot in np.argwhere(expert_map == EMPTY).tolist():
                slots.clear(SlotAssignment(layer, slot, EMPTY))

    def apply_placement(self, placement: Placement, expert_load: Load | None = None) -> None:
        """Reconfigure the MoE layers and routing tables for `placement` and the currently bound group."""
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
        num_physical = placement.slots_per_rank * len(placement.ranks)
        self.parallel_config.eplb_config.num_redundant_experts = num_physical - moe.num_logical_experts
        for layer in moe.moe_layers:
            parallel = FusedMoEParallelConfig.make(
                tp_size_=get_tp_group().world_size,
                pcp_size_=get_pcp_group().world_size,
                dp_size_=self.parallel_config.data_parallel_size,
                sp_size_=layer.moe_config.sp_size,
                vllm_parallel_config=self.parallel_config,
            )
            parallel = replace(parallel, use_ep=True)
            config = replace(layer.moe_config, num_experts=num_physical, moe_parallel_config=parallel)
            config.hidden_dim = layer.moe_config.hidden_dim
            config.intermediate_size_per_partition = layer.moe_config.intermediate_size_per_partition
            mapper = KernelIdMapper.for_layer(layer.routed_experts) if self.parallel_config.enable_eplb else None
            layer._set_moe_config(config)
            if mapper is not None:
                mapper.set_range(ExpertIdRange.from_layer(layer.routed_experts))
            _enable_dispatch(layer, config)
            maps = layer.routed_experts.expert_map_manager
            if maps._expert_map is None:  # a single-rank group has none, but vLLM's update needs one
                maps._expert_map = torch.empty(0, dtype=torch.int32, device=self.model_runner.device)
        num_local = placement.slots_per_rank // get_rank_plan(self.vllm_config).shards
        set_physical_expert_counts(moe, num_physical, num_local)
        self.groups.set_num_physical_experts(num_physical)


def _enable_dispatch(layer: Any, config: FusedMoEConfig) -> None:
    """Add token dispatch to a layer that vLLM built for a single rank, once the group has more."""
    kernel = layer.routed_experts.quant_method.moe_kernel
    if config.moe_parallel_config.dp_size > 1 and isinstance(kernel.prepare_finalize, NO_DP_PREPARE_FINALIZE):
        kernel.impl.prepare_finalize = maybe_make_prepare_finalize(
            config, kernel.fused_experts.quant_config, allow_new_interface=True, use_monolithic=kernel.is_monolithic
        )


def set_data_parallel(config: ParallelConfig, size: int, rank: int) -> None:
    config.data_parallel_size = size
    config.data_parallel_rank = config.data_parallel_index = rank


@contextlib.contextmanager
def single_process_config(config: ParallelConfig) -> Iterator[None]:
    """Make vLLM build its default groups for this process only. A larger one would be unusable after a loss."""
    single_rank = {"data_parallel_size": 1, "data_parallel_rank": 0, "data_parallel_index": 0}
    with override_attrs(config, **single_rank, tensor_parallel_size=1, world_size=1):
        yield


def get_driver_worker(executor: UniProcExecutor) -> ElasticWorker:
    """Return the worker of an executor that runs in the engine core's process."""
    worker = executor.driver_worker.worker
    assert isinstance(worker, ElasticWorker)
    return worker
