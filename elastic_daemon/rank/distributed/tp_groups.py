"""The groups of a tensor-parallel rank, which runs one process per shard.

Each shard holds a part of every non-expert weight, and some of the rank's expert slots. An epoch has three groups: TP
connects the shards of one rank, EP connects all shards to exchange tokens and experts, and DP connects the shards with
the same index to agree on token counts. A fence may find a rank's shards in different collectives, so even the TP group
is replaced in every epoch.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch.distributed import Store
from vllm import envs
from vllm.distributed import parallel_state

from elastic_daemon import patches
from elastic_daemon.errors import PeerLost
from elastic_daemon.patches.exact_sums import partial_sums
from elastic_daemon.rank.distributed.epoch_groups import (
    EpochCommunicator,
    EpochConnections,
    EpochGroup,
    EpochGroups,
    PlaceholderProcessGroup,
)
from elastic_daemon.rank.distributed.host_group import HostConnections, HostProcessGroup
from elastic_daemon.rank.distributed.interruptible import always_false
from elastic_daemon.rank.heartbeat.reporter import HeartbeatPage, NullHeartbeatPage


@dataclass(frozen=True)
class TPShard:
    """Identifies one process of a tensor-parallel rank: shard `index` of `count`."""

    index: int
    count: int

    def get_ep_rank(self, group_rank: int) -> int:
        """Return this shard's rank among all shards of the group, numbered as in vLLM."""
        return group_rank * self.count + self.index


class _BeatOnlyPage(NullHeartbeatPage):
    """Beats during TP collectives but does not count them, because other ranks take no part in them."""

    def __init__(self, page: HeartbeatPage) -> None:
        self.beat = page.beat  # type: ignore[method-assign]


ConnectionsFactory = Callable[[Store, str, int, int, Callable[[], bool], HeartbeatPage], EpochConnections]


class TPConnections:
    """The `EpochConnections` of one shard."""

    def __init__(
        self,
        store: Store,
        prefix: str,
        group_rank: int,
        group_size: int,
        shard: TPShard,
        is_aborted: Callable[[], bool] = always_false,
        page: HeartbeatPage | None = None,
        make_group: ConnectionsFactory = HostConnections,
        make_ep_group: ConnectionsFactory = HostConnections,
    ) -> None:
        """Connect the DP, EP and TP groups. `group_rank` and `group_size` count ranks, not shards. Raises PeerLost."""
        self._groups: list[EpochConnections] = []
        page = page or NullHeartbeatPage()
        specs = (
            (make_group, f"{prefix}/shard-{shard.index}", group_rank, group_size, page),
            (make_ep_group, f"{prefix}/all", shard.get_ep_rank(group_rank), group_size * shard.count, page),
            (make_group, f"{prefix}/rank-{group_rank}", shard.index, shard.count, _BeatOnlyPage(page)),
        )
        try:
            for connect, name, rank, size, group_page in specs:
                self._groups.append(connect(store, name, rank, size, is_aborted, group_page))
        except PeerLost:
            self.close()
            raise
        self.dp, self.ep, self.tp = self._groups
        self.host: HostProcessGroup = self.dp.host  # each rank's engine runs in one shard, and syncs over this group

    @property
    def device(self) -> Any:
        return self.dp.device

    def abort(self) -> int:
        return sum(group.abort() for group in self._groups)

    def close(self) -> None:
        self.abort()  # all first: each close() waits for the device, which may be in another group's collective
        for group in self._groups:
            group.close()


class TPExpertCommunicator(EpochCommunicator):
    """Dispatch and combine with tensor parallelism.

    Sequence-parallel models split a rank's tokens among its shards, and exchange them over the EP group. In other
    models every shard has all tokens, exchanges them over the DP group, and the layer then sums over the TP group.
    """

    def __init__(self, group: EpochGroup, dp_group: EpochGroup) -> None:
        super().__init__(group)
        self._dp_group = dp_group

    def dispatch(
        self,
        hidden_states: torch.Tensor,
        topk_weights: torch.Tensor,
        topk_ids: torch.Tensor,
        is_sequence_parallel: bool = False,
        extra_tensors: list[torch.Tensor] | None = None,
    ) -> tuple[Any, ...]:
        args = hidden_states, topk_weights, topk_ids, is_sequence_parallel, extra_tensors
        if is_sequence_parallel:
            return super().dispatch(*args)
        dispatched: tuple[Any, ...] = self._dp_group.device_communicator.dispatch(*args)
        return dispatched

    def combine(
        self, hidden_states: torch.Tensor, is_sequence_parallel: bool = False, into: torch.Tensor | None = None
    ) -> torch.Tensor:
        if is_sequence_parallel:
            return super().combine(hidden_states, is_sequence_parallel, into)
        combined: torch.Tensor = self._dp_group.device_communicator.combine(hidden_states, into=into)
        return combined


class Float64Communicator(EpochCommunicator):
    """Sums exactly, in float64, because NCCL's summation order depends on a token's position in the batch."""

    def all_reduce(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.copy_(super().all_reduce(_to_float64(tensor)))

    def reduce_scatter(self, tensor: torch.Tensor, dim: int = -1) -> torch.Tensor:
        return super().reduce_scatter(_to_float64(tensor), dim).to(tensor.dtype)


def _to_float64(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.double() if tensor.is_floating_point() else tensor


@dataclass
class TPEpochGroups(EpochGroups):
    """The groups of one shard, including the TP group."""

    tp: EpochGroup = field(kw_only=True)
    shard: TPShard = field(kw_only=True)

    @classmethod
    def install_shard(cls, group_rank: int, group_size: int, shard: TPShard, device: torch.device) -> TPEpochGroups:
        """Replace vLLM's size-one groups in this process, like `install`."""
        ep_rank, ep_size = shard.get_ep_rank(group_rank), group_size * shard.count
        groups = cls(
            EpochGroup("dp", group_rank, group_size, device),
            EpochGroup("ep", ep_rank, ep_size, device),
            EpochGroup("eplb", ep_rank, ep_size, device),
            tp=EpochGroup("tp", shard.index, shard.count, device),
            shard=shard,
        )
        groups.ep.device_communicator = TPExpertCommunicator(groups.ep, groups.dp)
        invariant = envs.VLLM_BATCH_INVARIANT or partial_sums.exact  # CPU ranks have unset the variable by now
        if invariant and shard.count > 2:  # the sum of two numbers does not depend on their order
            groups.tp.device_communicator = Float64Communicator(groups.tp)
        groups.register_with_vllm()
        previous = parallel_state.get_tp_group()
        patches.apply("tensor_parallel.group", parallel_state, _TP=groups.tp)
        previous.destroy()
        partial_sums.tp_group = groups.tp
        return groups

    def bind(self, connections: EpochConnections) -> None:
        assert isinstance(connections, TPConnections)
        self.connections = connections
        dp, ep, tp = connections.dp, connections.ep, connections.tp
        for group, bound in ((self.dp, dp), (self.ep, ep), (self.eplb, ep), (self.tp, tp)):
            group.bind(bound.host, bound.device)

    def _bind_placeholder(self, placeholder: PlaceholderProcessGroup) -> None:
        shard, size, rank = self.shard, placeholder.group_size, placeholder.group_rank
        ep = replace(placeholder, group_size=size * shard.count, group_rank=shard.get_ep_rank(rank))
        tp = replace(placeholder, group_size=shard.count, group_rank=shard.index)
        for group, bound in ((self.dp, placeholder), (self.ep, ep), (self.eplb, ep), (self.tp, tp)):
            group.bind(bound, bound)
