"""Expert-parallel load balancing (EPLB) that stays consistent when a rank dies.

vLLM moves the weights of all layers and then commits all routing tables, so a failure in between leaves new weights
under old tables, and wrong output. Here a layer's weights are overwritten only after its transfer completes, and its
table is committed with them. A rank's local expert map therefore always matches its slots.

vLLM's asynchronous transfer thread is not used: it would need its own abortable communicator, and vLLM refuses NCCL
for it.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import product
from typing import Any

import numpy as np
import structlog
import torch
from vllm.config import EPLBConfig, ModelConfig
from vllm.distributed.eplb.eplb_state import EplbModelState, EplbState
from vllm.distributed.parallel_state import get_dp_group, get_ep_group, get_eplb_group
from vllm.model_executor.models.interfaces import MixtureOfExperts
from vllm.utils.gpu_sync_debug import gpu_sync_allowed

from elastic_daemon.controller.placement import IntArray, Load, rebalance
from elastic_daemon.controller.placement.balance import REBALANCE_TOKENS, LoadAccumulator
from elastic_daemon.controller.placement.replica_choice import ReplicaRoutes, choose_replicas, reroute
from elastic_daemon.controller.placement.transfers import plan_transfers, take_concurrent_layers
from elastic_daemon.errors import PeerLost
from elastic_daemon.patches.overrides import override_attrs
from elastic_daemon.rank.distributed.epoch_groups import PlaceholderProcessGroup, byte_view
from elastic_daemon.rank.distributed.expert_transfer import ExpertTransfer, ReceivedWeights, total_bytes
from elastic_daemon.rank.experts.respread import MoveResult
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.integrity.weights import WeightChecker
from elastic_daemon.rank.warmup_sizes import TRITON_ALIGNMENT

log = structlog.get_logger(__name__)

LOAD_WINDOW_CHUNK_STEPS = 128  # summing copies the counts to int64; the window may have 100 MB, and the GPU is full

TransferHook = Callable[[int, str], None]  # hook(layer, point), at each stage of a transfer, for fault injection


@dataclass(frozen=True)
class _RoutingTables:
    """The device tensors that vLLM's routers read. They list only the chosen replicas, where vLLM would use all."""

    physical_to_logical: torch.Tensor
    logical_to_physical: torch.Tensor
    replica_count: torch.Tensor

    @classmethod
    def build(cls, state: EplbModelState, table: IntArray, routes: ReplicaRoutes | None = None) -> _RoutingTables:
        replicas, count = routes or choose_replicas(table, get_ep_group().world_size, state.last_expert_load.numpy())
        limit = state.logical_to_physical_map.shape[2]  # further replicas would share a rank, which does not help
        device = state.physical_to_logical_map.device
        parts = table, replicas[:, :, :limit], count.clip(max=limit)
        to_logical, to_physical, counts = (torch.tensor(part, device=device) for part in parts)
        return cls(
            to_logical, torch.nn.functional.pad(to_physical, (0, limit - to_physical.shape[2]), value=-1), counts
        )

    def commit(self, state: EplbModelState, layers: int | slice = slice(None)) -> None:
        """Copy the tables of `layers` into vLLM's state, in one launch."""
        targets = state.physical_to_logical_map, state.logical_to_physical_map, state.logical_replica_count
        sources = self.physical_to_logical, self.logical_to_physical, self.replica_count
        torch._foreach_copy_([target[layers] for target in targets], [source[layers] for source in sources])


def _get_current_routes(state: EplbModelState) -> ReplicaRoutes:
    counts = state.logical_replica_count.cpu().numpy()
    return ReplicaRoutes(state.logical_to_physical_map[:, :, : counts.max()].cpu().numpy(), counts)


@dataclass(frozen=True)
class _PendingMove:
    """A move from one physical-to-logical table to another."""

    old: IntArray
    new: IntArray
    routes: _RoutingTables


class ElasticEplbState(EplbState):
    """EPLB state that follows membership changes and survives an interrupted rearrangement.

    A `table` is a physical-to-logical map of shape [layers, ranks * slots].
    """

    on_transfer: TransferHook | None = None
    on_change: Callable[[], None] | None = None  # called on all ranks after balancing has moved experts
    on_load: Callable[[IntArray, tuple[float, ...] | None], None] | None = None  # called on the first EP rank only
    rebalance_paused = False  # set on all ranks while a respread moves experts
    weight_checker: WeightChecker | None = None  # set on all ranks or on none, before the first placement
    _pending_move: _PendingMove | None = None
    _transfer: ExpertTransfer
    _load_accumulator: LoadAccumulator

    @property
    def _state(self) -> EplbModelState:
        (state,) = self.model_states.values()
        return state

    def reset_placement(
        self,
        model_config: ModelConfig,
        model: MixtureOfExperts,
        physical_to_logical: IntArray,
        expert_load: Load | None = None,
    ) -> None:
        """Adopt the table and group size of a new epoch.

        Load statistics restart, because they are indexed by physical expert. Replicas are chosen by `expert_load`
        [layers, experts], which the supervisor sends to all ranks, since a new rank has no statistics.
        """
        first = not self.model_states
        if first:
            self._model_config = model_config
            # vLLM rejects more than 1023 redundant experts, and its tables are replaced below anyway.
            with override_attrs(model, num_redundant_experts=0, num_physical_experts=model.num_logical_experts):
                self.add_model(model, model_config)
            self.is_async = False  # vLLM's async mode uses a thread and a communicator that cannot be aborted
        state = self._state
        if first:
            state.communicator, state.expert_buffer = None, []  # vLLM's buffer fits only layers like the first
            sizes = (total_bytes(self._get_slot_bytes(layer)) for layer in range(model.num_moe_layers))
            self._transfer = ExpertTransfer(get_eplb_group(), max(sizes))
        layers, physical = physical_to_logical.shape
        if first or physical != state.physical_to_logical_map.shape[1]:
            self._resize(state, layers, physical)
            model.set_eplb_state(
                state.expert_load_pass_buffer, state.logical_to_physical_map, state.logical_replica_count
            )
            assert state.num_unpadded_tokens_tensors is not None
            self._propagate_shared_tensors(model, state.num_unpadded_tokens_tensors)
        load = None if expert_load is None else np.array(expert_load, dtype=np.int64)
        # Kept on the CPU, because reading it from the device would wait for the running step.
        uniform = torch.ones_like(state.last_expert_load, device="cpu")
        state.last_expert_load = uniform if load is None else torch.tensor(load, device="cpu")
        _RoutingTables.build(state, physical_to_logical).commit(state)
        short_interval = self.parallel_config.eplb_config.step_interval < EPLBConfig().step_interval
        min_tokens = 0 if short_interval else REBALANCE_TOKENS * get_ep_group().world_size
        self._load_accumulator = LoadAccumulator(min_tokens, load)
        self.rebalance_paused, self._pending_move = False, None
        self.reset_load_stats()

    def prepare_forward(self, model_config: ModelConfig, num_unpadded_tokens: int, *args: Any, **kwargs: Any) -> None:
        """Always use the target model's state, which also has the draft model's experts."""
        super().prepare_forward(self._model_config, num_unpadded_tokens, *args, **kwargs)

    def step(self, *args: Any, **kwargs: Any) -> None:
        """Run vLLM's EPLB step, except during warm-up, when the rank has no peers."""
        if not isinstance(get_ep_group().device_group, PlaceholderProcessGroup):
            with gpu_sync_allowed():  # or VLLM_GPU_SYNC_CHECK would fail all ranks in `rearrange`
                super().step(*args, **kwargs)

    def reset_load_stats(self) -> None:
        """Restart the load window after experts have moved. All ranks must call this at the same step."""
        for state in self.model_states.values():
            state.expert_load_pass_buffer.zero_()
            state.expert_load_window.zero_()
        self.expert_load_window_step = 0
        self.expert_rearrangement_step = 0
        self._update_layer_should_record()

    def _resize(self, state: EplbModelState, layers: int, physical: int) -> None:
        device = self.device
        table = torch.full((layers, physical), -1, dtype=torch.int64, device=device)
        state.physical_to_logical_map = state.physical_to_logical_map_buffer = table
        # Rounded up, so that a new group size does not recompile a Triton kernel.
        max_replicas = TRITON_ALIGNMENT * math.ceil(get_ep_group().world_size / TRITON_ALIGNMENT)
        shape = (layers, state.logical_to_physical_map.shape[1], max_replicas)
        state.logical_to_physical_map = torch.full(shape, -1, dtype=torch.int64, device=device)
        load = torch.zeros((layers, physical), dtype=torch.int32, device=device)
        state.expert_load_pass = state.expert_load_pass_buffer = load
        # The window has 100 MB for a large model. Resizing in place allocates only if the group is larger than ever.
        state.expert_load_window.resize_(self.expert_load_window_size, layers, physical)

    def get_expert_map(self, group_rank: int, slots: int) -> IntArray:
        """Return a rank's local expert map, [layers, slots]."""
        table: IntArray = self.get_device_expert_map(group_rank, slots).cpu().numpy()
        return table

    def get_device_expert_map(self, group_rank: int, slots: int) -> torch.Tensor:
        """Return a copy of the local expert map on the device, without synchronizing."""
        return self._state.physical_to_logical_map[:, group_rank * slots : (group_rank + 1) * slots].clone()

    def record_loaded_slots(self, group_rank: int, slots: int, assignments: Iterable[SlotAssignment]) -> None:
        """Enter loaded slots in the table now: the regroup may still fail, and the next plan must know of them."""
        table = self._state.physical_to_logical_map.cpu()  # on the device, each entry would be a separate launch
        for assignment in assignments:
            table[assignment.layer, group_rank * slots + assignment.slot] = assignment.expert
        self._state.physical_to_logical_map.copy_(table)

    def find_changed_layers(self, table: IntArray) -> tuple[int, ...]:
        """Return the layers that differ from `table`, the same on all ranks. Raises ValueError for a wrong shape."""
        current = self._state.physical_to_logical_map.cpu().numpy()
        if current.shape != table.shape:
            raise ValueError(f"the table has shape {list(table.shape)}, but this group needs {list(current.shape)}")
        return tuple(int(layer) for layer in np.flatnonzero((current != table).any(axis=1)))

    def set_target_map(self, table: IntArray) -> None:
        """Set the target of `move_layers`. Routing all layers at once takes little longer than routing one."""
        routes = _RoutingTables.build(self._state, table)  # first, while the device is still busy with its step
        self._pending_move = _PendingMove(self._state.physical_to_logical_map.cpu().numpy().copy(), table, routes)

    def move_layers(self, layers: tuple[int, ...]) -> MoveResult:
        """Move the first of `layers` to the target, with as many of the following ones as can move concurrently.

        This is a collective. If it raises PeerLost or WeightsChanged, no layer has changed.
        """
        state, move, group = self._state, self._pending_move, get_ep_group()
        assert move is not None
        ranks, own_rank = range(group.world_size), group.rank_in_group
        nodes = [0 for _ in ranks] if group.hierarchical is None else group.hierarchical.nodes
        plans = (plan_transfers(move.old[layer], move.new[layer], nodes) for layer in layers)
        moving = dict(zip(layers, take_concurrent_layers(plans), strict=False))
        sends: list[list[torch.Tensor]] = [[] for _ in ranks]
        receives: list[list[torch.Tensor]] = [[] for _ in ranks]
        local_copies: list[tuple[torch.Tensor, torch.Tensor]] = []
        sent_bytes: Counter[int] = Counter()
        used_slots: set[tuple[int, int]] = set()  # also those overwritten: their damage has reached the KV caches
        arriving: list[tuple[int, list[torch.Tensor]]] = []
        for layer, transfers in moving.items():
            weights = self._get_slot_bytes(layer)
            expert_bytes = total_bytes(weights) // len(weights[0])
            for sender, slot, receiver, (first, *others) in transfers:
                sent_bytes[sender] += expert_bytes
                if sender == own_rank:
                    sends[receiver] += [part[slot] for part in weights]
                    used_slots.add((layer, slot))
                if receiver == own_rank:
                    arriving.append((layer, [part[first] for part in weights]))
                    receives[sender] += arriving[-1][1]
                    used_slots.update((layer, target) for target in (first, *others))
                    local_copies += [(part[other], part[first]) for other, part in product(others, weights)]

        self._call_transfer_hook(moving, "transfer")
        if self.weight_checker is not None:
            self.weight_checker.require_intact(used_slots)
        received = self._transfer.exchange(sends, receives, max(sent_bytes.values(), default=0))
        self._verify_received(received, arriving)
        self._call_transfer_hook(moving, "commit")
        received.commit()
        if self.weight_checker is not None and arriving:
            self.weight_checker.complete_references(arriving)
        for target, source in local_copies:
            target.copy_(source)
        for layer in moving:
            move.routes.commit(state, layer)
        self._call_transfer_hook(moving, "done")
        return MoveResult(len(moving), sum(total_bytes(receives[sender]) for sender in ranks if sender != own_rank))

    def _get_slot_bytes(self, layer: int) -> list[torch.Tensor]:
        """Return all that moves with an expert, which includes its reference checksums, as [slots, bytes]."""
        if self.weight_checker is not None and self.weight_checker.experts:
            return self.weight_checker.experts[layer].slot_bytes
        return [byte_view(part).view(len(part), -1) for part in self._state.model.expert_weights[layer]]

    def _verify_received(self, received: ReceivedWeights, arriving: list[tuple[int, list[torch.Tensor]]]) -> None:
        """Raise PeerLost unless each expert matches the reference that came with it."""
        if self.weight_checker is None or not arriving:
            return
        experts = self.weight_checker.experts
        if torch.stack([experts[layer].differs(received.get_received(parts)) for layer, parts in arriving]).any():
            raise PeerLost("an expert was damaged on its way from another rank")

    def rearrange(
        self,
        is_profile: bool = False,
        rank_mapping: dict[int, int] | None = None,
        use_last_expert_load: bool = False,
    ) -> None:
        """Rebalance once enough tokens have been counted. Each layer moves atomically.

        With `use_async`, vLLM's default, ranks only report the load and the supervisor plans, because planning for a
        large model would stall all ranks for half a second. vLLM's own policy is not used: it ignores ranks, and would
        remove the spare replica of rarely used experts.
        """
        if is_profile or self.rebalance_paused or not self.model_states:
            return
        state = self._state
        if (load := self._load_accumulator.add(self._reduce_window_load(state))) is None:
            return
        state.last_expert_load = torch.tensor(load, device="cpu")
        ep_group, dp_group = get_ep_group(), get_dp_group()
        started, is_first = time.monotonic(), ep_group.device_group.rank() == 0
        old = state.physical_to_logical_map.cpu().numpy()
        # Even with a good placement, other replicas may serve this load better.
        routes, excesses = reroute(_get_current_routes(state), old, ep_group.world_size, load)
        _RoutingTables.build(state, old, routes).commit(state)
        use_async = self.parallel_config.eplb_config.use_async
        if is_first and self.on_load is not None:
            log.info("load_counted", tokens=int(load.sum()))
            self.on_load(load, tuple(excesses.tolist()) if use_async else None)
        if use_async:
            return
        # Plan by DP rank, so that replicas end up on different ranks and not just on different shards.
        nodes = None if dp_group.hierarchical is None else dict(enumerate(map(str, dp_group.hierarchical.nodes)))
        new = rebalance(load, old, dp_group.world_size, nodes, excesses)
        if moved := int((new != old).sum()):
            self.set_target_map(new)
        layers = self.find_changed_layers(new)
        while layers:
            layers = layers[self.move_layers(layers).num_layers :]
        if is_first:
            seconds = round(time.monotonic() - started, 4)
            log.info("experts_rearranged", moved=moved, tokens=int(load.sum()), seconds=seconds)
        if moved:
            self.reset_load_stats()
            if self.on_change is not None:
                self.on_change()

    def _reduce_window_load(self, state: EplbModelState) -> IntArray:
        """Return the group's token count for each logical expert, [layers, experts]. Raises PeerLost."""
        model = state.model
        load = torch.zeros((model.num_moe_layers, model.num_logical_experts), dtype=torch.int64, device=self.device)
        experts = state.physical_to_logical_map.clamp(min=0)  # an empty slot has no load
        for steps in state.expert_load_window.split(LOAD_WINDOW_CHUNK_STEPS):
            load.scatter_add_(1, experts, steps.sum(dim=0, dtype=torch.int64))
        config = self.parallel_config.eplb_config
        if config.window_size <= config.step_interval:  # or an idle rank would report the same tokens again
            state.expert_load_window.zero_()
        (load,) = self._allreduce_list([load])
        get_ep_group().device_group.synchronize()  # raises if the sum was aborted
        return load.cpu().numpy()

    def _call_transfer_hook(self, layers: Iterable[int], point: str) -> None:
        if self.on_transfer is not None:
            for layer in layers:
                self.on_transfer(layer, point)
