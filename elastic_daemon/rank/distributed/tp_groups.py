"""Groups of a rank that computes with several processes, its shards.

Each shard holds a part of all weights but the experts', and some of the rank's expert slots. Three groups of an epoch
take the place of one: the shards of a rank sum and gather what each has computed of a token (tensor parallelism), all
shards of all ranks exchange tokens and experts, and shards with the same number agree on how many tokens each rank has.

All three end with the epoch, also the one within the rank: a fence may find its shards in different collectives.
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
    """One process of a rank: number `index` of `count`."""

    index: int
    count: int

    def get_ep_rank(self, group_rank: int) -> int:
        """Where it is among all shards of the group, if its rank is at `position`: as vLLM numbers devices."""
        return group_rank * self.count + self.index


class _BeatOnlyPage(NullHeartbeatPage):
    """What happens within a rank is no collective of its group, and is not counted. The rank beats as it waits."""

    def __init__(self, page: HeartbeatPage) -> None:
        self.beat = page.beat  # type: ignore[method-assign]


ConnectionsFactory = Callable[[Store, str, int, int, Callable[[], bool], HeartbeatPage], EpochConnections]
"""Meets the other members of one group, as `HostConnections` does."""


class TPConnections:
    """The connections of one shard in one epoch."""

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
        """Meet all other shards. `position` and `members` count ranks. Raises PeerLost.

        `make_ep_group`: makes the one group over which experts move, that of all shards.
        """
        self._groups: list[EpochConnections] = []
        page = page or NullHeartbeatPage()
        places = (
            (make_group, f"{prefix}/shard-{shard.index}", group_rank, group_size, page),
            (make_ep_group, f"{prefix}/all", shard.get_ep_rank(group_rank), group_size * shard.count, page),
            (make_group, f"{prefix}/rank-{group_rank}", shard.index, shard.count, _BeatOnlyPage(page)),
        )
        try:
            for make, name, place, size, told in places:
                self._groups.append(make(store, name, place, size, is_aborted, told))
        except PeerLost:
            self.close()
            raise
        self.dp, self.ep, self.tp = self._groups
        # The engines agree over this one: they are in one shard of each rank.
        self.host: HostProcessGroup = self.dp.host

    @property
    def device(self) -> Any:
        return self.dp.device

    def abort(self) -> int:
        return sum(group.abort() for group in self._groups)

    def close(self) -> None:
        self.abort()  # each waits for the whole device, which may be in a collective of another
        for group in self._groups:
            group.close()


class TPExpertCommunicator(EpochCommunicator):
    """Dispatch and combine among all shards.

    Some models share the tokens of a rank out among its shards before an expert layer. In others each shard has all of
    them: there it exchanges them with one shard of each other rank, and the layer sums over the shards of its rank.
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
        tensors = hidden_states, topk_weights, topk_ids, is_sequence_parallel, extra_tensors
        if is_sequence_parallel:
            return super().dispatch(*tensors)
        found: tuple[Any, ...] = self._dp_group.device_communicator.dispatch(*tensors)
        return found

    def combine(
        self, hidden_states: torch.Tensor, is_sequence_parallel: bool = False, into: torch.Tensor | None = None
    ) -> torch.Tensor:
        if is_sequence_parallel:
            return super().combine(hidden_states, is_sequence_parallel, into)
        combined: torch.Tensor = self._dp_group.device_communicator.combine(hidden_states, into=into)
        return combined


class Float64Communicator(EpochCommunicator):
    """Adds in float64, which holds these sums exactly. NCCL's order of adding goes by a token's place in its step."""

    def all_reduce(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor.copy_(super().all_reduce(_to_float64(tensor)))

    def reduce_scatter(self, tensor: torch.Tensor, dim: int = -1) -> torch.Tensor:
        return super().reduce_scatter(_to_float64(tensor), dim).to(tensor.dtype)


def _to_float64(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.double() if tensor.is_floating_point() else tensor


@dataclass
class TPEpochGroups(EpochGroups):
    """Those of a shard: `tp` is the one within its rank."""

    tp: EpochGroup = field(kw_only=True)
    shard: TPShard = field(kw_only=True)

    @classmethod
    def install_shard(cls, group_rank: int, group_size: int, shard: TPShard, device: torch.device) -> TPEpochGroups:
        """Replace vLLM's size-one groups of this process, as `install` does."""
        everywhere = shard.get_ep_rank(group_rank), group_size * shard.count
        groups = cls(
            EpochGroup("dp", group_rank, group_size, device),
            EpochGroup("ep", *everywhere, device),
            EpochGroup("eplb", *everywhere, device),
            tp=EpochGroup("tp", shard.index, shard.count, device),
            shard=shard,
        )
        groups.ep.device_communicator = TPExpertCommunicator(groups.ep, groups.dp)
        invariant = envs.VLLM_BATCH_INVARIANT or partial_sums.exact  # a rank on CPU has switched the variable off
        if invariant and shard.count > 2:  # two numbers have one sum in any order
            groups.tp.device_communicator = Float64Communicator(groups.tp)
        groups.register_with_vllm()
        before = parallel_state.get_tp_group()
        patches.apply("tensor_parallel.group", parallel_state, _TP=groups.tp)
        before.destroy()
        partial_sums.tp_group = groups.tp
        return groups

    def bind(self, connections: EpochConnections) -> None:
        assert isinstance(connections, TPConnections)
        self.connections = connections
        for group, bound in (
            (self.dp, connections.dp),
            (self.ep, connections.ep),
            (self.eplb, connections.ep),
            (self.tp, connections.tp),
        ):
            group.bind(bound.host, bound.device)

    def _bind_placeholder(self, placeholder: PlaceholderProcessGroup) -> None:
        shard = self.shard
        everywhere = replace(
            placeholder,
            group_size=placeholder.group_size * shard.count,
            group_rank=shard.get_ep_rank(placeholder.group_rank),
        )
        within: Any = replace(placeholder, group_size=shard.count, group_rank=shard.index)
        self.dp.bind(placeholder, placeholder)
        for group in (self.ep, self.eplb):
            group.bind(everywhere, everywhere)
        self.tp.bind(within, within)
