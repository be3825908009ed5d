"""Expert load balancing that a death cannot corrupt.

vLLM moves the weights of all layers first and commits all tables afterwards: a death in between leaves moved weights
under old tables, and wrong text. Here each layer's table is committed with its weights. A layer's weights are
overwritten only after its transfer is complete, so at any moment a rank's column says exactly what its slots hold.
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

from elastic_daemon.placement import IntArray, Load, rebalance
from elastic_daemon.placement.balance import REBALANCE_TOKENS, LoadAccumulator
from elastic_daemon.placement.replica_choice import ReplicaRoutes, choose_replicas, reroute
from elastic_daemon.placement.transfers import plan_transfers, take_concurrent_layers
from elastic_daemon.rank.distributed.epoch_groups import PlaceholderProcessGroup, byte_view
from elastic_daemon.rank.distributed.expert_transfer import ExpertTransfer, total_bytes
from elastic_daemon.rank.experts.respread import MoveResult
from elastic_daemon.rank.experts.slots import SlotAssignment
from elastic_daemon.rank.warmup_sizes import TRITON_ALIGNMENT
from elastic_daemon.vllm_compat.overrides import override_attrs

log = structlog.get_logger(__name__)

LOAD_WINDOW_CHUNK_STEPS = 128
"""To add up counts, torch copies them to twice their width. A large model's window has 100 MB, and the GPU is full."""

TransferHook = Callable[[int, str], None]
"""Called as hook(layer, point) at each boundary of a transfer; tests use it to die there."""


@dataclass(frozen=True)
class _RoutingTables:
    """What the slots hold and where tokens go, as vLLM's routers read it, on the device.

    vLLM would share the tokens of an expert out among all its copies.
    """

    physical_to_logical: torch.Tensor
    logical_to_physical: torch.Tensor
    replica_count: torch.Tensor

    @classmethod
    def build(cls, state: EplbModelState, table: IntArray, routes: ReplicaRoutes | None = None) -> _RoutingTables:
        copies, count = routes or choose_replicas(table, get_ep_group().world_size, state.last_expert_load.numpy())
        most = state.logical_to_physical_map.shape[2]  # more would be several on one rank, which relieves nobody
        copies, count = copies[:, :, :most], count.clip(max=most)
        device = state.physical_to_logical_map.device
        held, serve, number = (torch.tensor(part, device=device) for part in (table, copies, count))
        return cls(held, torch.nn.functional.pad(serve, (0, most - serve.shape[2]), value=-1), number)

    def commit(self, state: EplbModelState, layers: int | slice = slice(None)) -> None:
        """Experts lie like this now in these layers."""
        places = state.physical_to_logical_map, state.logical_to_physical_map, state.logical_replica_count
        routes = self.physical_to_logical, self.logical_to_physical, self.replica_count
        torch._foreach_copy_([place[layers] for place in places], [part[layers] for part in routes])  # one launch


def _get_current_routes(state: EplbModelState) -> ReplicaRoutes:
    number = state.logical_replica_count.cpu().numpy()
    return ReplicaRoutes(state.logical_to_physical_map[:, :, : number.max()].cpu().numpy(), number)


@dataclass(frozen=True)
class _PendingMove:
    """From the table `old` to `new`, both [layers, N * S]."""

    old: IntArray
    new: IntArray
    routes: _RoutingTables


class ElasticEplbState(EplbState):
    """EPLB state that follows the membership and stays consistent when a rearrangement is cut short."""

    on_transfer: TransferHook | None = None
    on_change: Callable[[], None] | None = None
    """Called on all ranks when balancing has changed what they hold."""
    on_load: Callable[[IntArray, tuple[float, ...] | None], None] | None = None
    """Called in the first process of the group with what `LoadCounted` says."""
    rebalance_paused = False
    """Experts are on the move, on all ranks alike: balancing waits for its next turn."""
    _pending_move: _PendingMove | None = None
    _transfer: ExpertTransfer
    _load_accumulator: LoadAccumulator

    def reset_placement(
        self,
        model_config: ModelConfig,
        model: MixtureOfExperts,
        physical_to_logical: IntArray,
        expert_load: Load | None = None,
    ) -> None:
        """Start over with `physical_to_logical` [layers, N * S] and the group sizes of a new epoch.

        Load statistics restart: counts of an old epoch are indexed by physical experts that no longer exist. Copies are
        chosen by `tokens` [layers, E], which all ranks are told: a new one knows nothing of the load by itself.
        """
        first = not self.model_states
        if first:
            self._model_config = model_config
            # vLLM refuses more than 1023 slots to spare, and its tables are replaced below.
            with override_attrs(model, num_redundant_experts=0, num_physical_experts=model.num_logical_experts):
                self.add_model(model, model_config)
            self.is_async = False  # vLLM's way: a thread with a communicator of its own, which nobody could abort
        (state,) = self.model_states.values()
        if first:
            state.communicator, state.expert_buffer = None, []  # the buffer fits only layers like the first
            self._transfer = ExpertTransfer(get_eplb_group(), max(map(total_bytes, model.expert_weights)))
        layers, physical = physical_to_logical.shape
        if first or physical != state.physical_to_logical_map.shape[1]:
            self._resize(state, layers, physical)
            model.set_eplb_state(
                state.expert_load_pass_buffer, state.logical_to_physical_map, state.logical_replica_count
            )
            assert state.num_unpadded_tokens_tensors is not None
            self._propagate_shared_tensors(model, state.num_unpadded_tokens_tensors)
        known = None if expert_load is None else np.array(expert_load, dtype=np.int64)
        # In host memory: to read it on the device would be to wait for the step that runs there.
        unknown = torch.ones_like(state.last_expert_load, device="cpu")
        state.last_expert_load = unknown if known is None else torch.tensor(known, device="cpu")
        _RoutingTables.build(state, physical_to_logical).commit(state)
        asked_for_more = self.parallel_config.eplb_config.step_interval < EPLBConfig().step_interval
        self._load_accumulator = LoadAccumulator(
            0 if asked_for_more else REBALANCE_TOKENS * get_ep_group().world_size, known
        )
        self.rebalance_paused, self._pending_move = False, None
        self.reset_load_stats()

    def prepare_forward(self, model_config: ModelConfig, num_unpadded_tokens: int, *ubatches: Any, **more: Any) -> None:
        """Also before a step of the model that drafts tokens: its experts are in the same tables."""
        super().prepare_forward(self._model_config, num_unpadded_tokens, *ubatches, **more)

    def step(self, *arguments: Any, **options: Any) -> None:
        """A rank that warms up has nobody to add loads up with, to balance or to log them."""
        if not isinstance(get_ep_group().device_group, PlaceholderProcessGroup):
            with gpu_sync_allowed():  # or VLLM_GPU_SYNC_CHECK would end all ranks in `rearrange`
                super().step(*arguments, **options)

    def reset_load_stats(self) -> None:
        """Start the window anew: counts are by physical expert, and those stand for other experts now.

        Whoever calls it does so at the same step on all ranks: the next rearrangement is a full interval away.
        """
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
        copies = TRITON_ALIGNMENT * math.ceil(
            get_ep_group().world_size / TRITON_ALIGNMENT
        )  # no kernel is compiled anew for it
        shape = (layers, state.logical_to_physical_map.shape[1], copies)
        state.logical_to_physical_map = torch.full(shape, -1, dtype=torch.int64, device=device)
        load = torch.zeros((layers, physical), dtype=torch.int32, device=device)
        state.expert_load_pass = state.expert_load_pass_buffer = load
        # It has 100 MB for a large model. A group that is no larger than any before needs no new memory this way.
        state.expert_load_window.resize_(self.expert_load_window_size, layers, physical)

    def get_expert_map(self, group_rank: int, slots: int) -> IntArray:
        """What the slots of the rank at dense `position` hold now, [layers, slots]."""
        table: IntArray = self.get_device_expert_map(group_rank, slots).cpu().numpy()
        return table

    def get_device_expert_map(self, group_rank: int, slots: int) -> torch.Tensor:
        """The same in a copy on the device, without waiting for it."""
        (state,) = self.model_states.values()
        return state.physical_to_logical_map[:, group_rank * slots : (group_rank + 1) * slots].clone()

    def record_loaded_slots(self, group_rank: int, slots: int, contents: Iterable[SlotAssignment]) -> None:
        """Slots of the rank at dense `position` have been filled. The table says so at once: the regroup that they
        were filled for may still fail, and the next plan starts from what is really there."""
        (state,) = self.model_states.values()
        table = state.physical_to_logical_map.cpu()  # on a device each entry would be a call of its own
        for content in contents:
            table[content.layer, group_rank * slots + content.slot] = content.expert
        state.physical_to_logical_map.copy_(table)

    def find_changed_layers(self, table: IntArray) -> tuple[int, ...]:
        """Layers in which ranks hold anything else than in `table` [layers, N * S]. The same answer on all ranks.

        Raises ValueError for a table of another size than this group's.
        """
        (state,) = self.model_states.values()
        current = state.physical_to_logical_map.cpu().numpy()
        if current.shape != table.shape:
            raise ValueError(f"a table of {list(table.shape)} for a group of {list(current.shape)}")
        return tuple(int(layer) for layer in np.flatnonzero((current != table).any(axis=1)))

    def set_target_map(self, table: IntArray) -> None:
        """Layers are to move to `table` [layers, N * S]. To route all of them takes little longer than one."""
        (state,) = self.model_states.values()
        routes = _RoutingTables.build(state, table)  # first: the device is still busy with its step
        self._pending_move = _PendingMove(state.physical_to_logical_map.cpu().numpy().copy(), table, routes)

    def move_layers(self, layers: tuple[int, ...]) -> MoveResult:
        """Bring the first of `layers` to the table of `aim`, with all other ranks, and those that can go beside it.

        Raises PeerLost; all of them are as before then.
        """
        (state,) = self.model_states.values()
        move, group = self._pending_move, get_ep_group()
        assert move is not None
        ranks, own = range(group.world_size), group.rank_in_group
        hosts = [0 for _ in ranks] if group.hierarchical is None else group.hierarchical.hosts
        each = (plan_transfers(move.old[layer], move.new[layer], hosts) for layer in layers)
        moving = dict(zip(layers, take_concurrent_layers(each), strict=False))
        sends: list[list[torch.Tensor]] = [[] for _ in ranks]
        receives: list[list[torch.Tensor]] = [[] for _ in ranks]
        further: list[tuple[torch.Tensor, torch.Tensor]] = []
        sent: Counter[int] = Counter()
        for layer, planned in moving.items():
            weights = [byte_view(part).view(len(part), -1) for part in state.model.expert_weights[layer]]
            expert_bytes = total_bytes(weights) // len(weights[0])
            for sender, slot, receiver, (first, *others) in planned:
                sent[sender] += expert_bytes
                if sender == own:
                    sends[receiver] += [part[slot] for part in weights]
                if receiver == own:
                    receives[sender] += [part[first] for part in weights]
                    further += [(part[other], part[first]) for other, part in product(others, weights)]

        self._call_transfer_hook(moving, "transfer")
        arrived = self._transfer.exchange(sends, receives, max(sent.values(), default=0))
        self._call_transfer_hook(moving, "commit")
        arrived.commit()
        for place, piece in further:
            place.copy_(piece)
        for layer in moving:
            move.routes.commit(state, layer)
        self._call_transfer_hook(moving, "done")
        return MoveResult(len(moving), sum(total_bytes(receives[sender]) for sender in ranks if sender != own))

    def rearrange(
        self,
        is_profile: bool = False,
        rank_mapping: dict[int, int] | None = None,
        use_last_expert_load: bool = False,
    ) -> None:
        """Balance experts once the windows have enough tokens, layer by layer, each layer whole or not at all.

        With vLLM's `use_async`, its default, the load is only told of, and the supervisor plans. For a large model that
        takes half a second, in which no rank would step.

        By our own policy: vLLM's knows no ranks, and takes the last copy but one from experts that few tokens want.
        """
        if is_profile or self.rebalance_paused:
            return
        for state in self.model_states.values():
            if (load := self._load_accumulator.add(self._reduce_window_load(state))) is None:
                return
            state.last_expert_load = torch.tensor(load, device="cpu")
            group = get_ep_group().device_group
            started = time.monotonic()
            old = state.physical_to_logical_map.cpu().numpy()
            # Copies that lie well may be the wrong ones to serve.
            routes, excesses = reroute(_get_current_routes(state), old, get_ep_group().world_size, load)
            _RoutingTables.build(state, old, routes).commit(state)
            use_async = self.parallel_config.eplb_config.use_async
            if group.rank() == 0 and self.on_load is not None:
                log.info("load_counted", tokens=int(load.sum()))
                self.on_load(load, tuple(excesses.tolist()) if use_async else None)
            if use_async:
                return
            ranks = get_dp_group()  # copies are to lie on different ones
            hosts = None if ranks.hierarchical is None else dict(enumerate(map(str, ranks.hierarchical.hosts)))
            new = rebalance(load, old, ranks.world_size, hosts, excesses)
            moved = int((new != old).sum())
            if moved:
                self.set_target_map(new)
            layers = self.find_changed_layers(new)
            while layers:
                layers = layers[self.move_layers(layers).num_layers :]
            if group.rank() == 0:
                seconds = round(time.monotonic() - started, 4)
                log.info("experts_rearranged", moved=moved, tokens=int(load.sum()), seconds=seconds)
            if moved:
                self.reset_load_stats()
                if self.on_change is not None:
                    self.on_change()

    def _reduce_window_load(self, state: EplbModelState) -> IntArray:
        """The tokens of each expert in the whole group, [layers, E]. Raises PeerLost."""
        model = state.model
        load = torch.zeros((model.num_moe_layers, model.num_logical_experts), dtype=torch.int64, device=self.device)
        for steps in state.expert_load_window.split(LOAD_WINDOW_CHUNK_STEPS):
            load.scatter_add_(1, state.physical_to_logical_map, steps.sum(dim=0, dtype=torch.int64))
        config = self.parallel_config.eplb_config
        if config.window_size <= config.step_interval:  # a rank without requests would bring the same tokens again
            state.expert_load_window.zero_()
        (load,) = self._allreduce_list([load])
        get_ep_group().device_group.synchronize()  # a sum that was aborted is no load
        return load.cpu().numpy()

    def _call_transfer_hook(self, layers: Iterable[int], point: str) -> None:
        if self.on_transfer is not None:
            for layer in layers:
                self.on_transfer(layer, point)
