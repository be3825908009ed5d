"""Exact partial sums: combine and tensor-parallel reductions give the same result for any split and order."""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
import structlog
import torch
from vllm.distributed import parallel_state

from elastic_daemon.patches.exact_sums import partial_sums
from elastic_daemon.rank.distributed import epoch_groups
from elastic_daemon.rank.distributed.epoch_groups import CompletedWork, EpochCommunicator, EpochGroup
from elastic_daemon.rank.distributed.tp_groups import Float64Communicator, TPEpochGroups, TPShard

TOKENS, CHOSEN, WIDTH = 5, 8, 400


@pytest.fixture(autouse=True)
def reset_partial_sums(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(epoch_groups, "get_forward_context", lambda: SimpleNamespace(dp_metadata=None))
    yield
    partial_sums.exact = False


class FakePeers:
    """Rank 0's process group. `others` has each peer's partial sums for rank 0's tokens."""

    def __init__(self, others: list[torch.Tensor]) -> None:
        self._others = others

    def reduce_scatterv(self, summed: torch.Tensor, sent: torch.Tensor, *_: Any) -> CompletedWork:
        torch.sum(torch.stack([sent[:TOKENS], *self._others]), dim=0, out=summed)
        return CompletedWork()


def combine_on_rank_0(parts: list[torch.Tensor], exact: bool) -> torch.Tensor:
    """Combine rank 0's tokens. `parts` has the expert outputs of each rank, [tokens, experts, width]."""
    sums = [part.double().sum(dim=1) for part in parts]
    rounded = [total.bfloat16() for total in sums]
    group = SimpleNamespace(
        world_size=len(parts),
        rank_in_group=0,
        hierarchical=None,
        device_group=FakePeers((sums if exact else rounded)[1:]),
    )
    local = rounded[0].repeat(len(parts), 1)  # a rank has partial sums for the tokens of all ranks
    if exact:
        partial_sums.put(local, sums[0].repeat(len(parts), 1))
    return EpochCommunicator(cast(EpochGroup, group)).combine(local)


def test_combine_matches_single_rank_only_with_exact_sums() -> None:
    torch.manual_seed(0)
    outputs = torch.randn(TOKENS, CHOSEN, WIDTH).bfloat16()
    alone = combine_on_rank_0([outputs], exact=True)
    for parts in (outputs.split([4, 4], dim=1), outputs.split([1, 5, 2], dim=1), outputs.split([2] * 4, dim=1)):
        assert torch.equal(combine_on_rank_0(list(parts), exact=True), alone)
        assert not torch.equal(combine_on_rank_0(list(parts), exact=False), alone)


class FakeRing:
    """A shard's process group that sums in the tensors' dtype, starting with shard `first`."""

    def __init__(self, parts, first):
        self._parts = parts[first:] + parts[:first]

    def allreduce(self, tensors):
        tensors[0].copy_(sum(part.to(tensors[0].dtype) for part in self._parts))
        return CompletedWork()

    def reduce_scatterv(self, summed, sent, *_):
        return self.allreduce([summed])


@pytest.mark.parametrize(
    ("communicator_class", "order_independent"), [(EpochCommunicator, False), (Float64Communicator, True)]
)
def test_float64_sum_is_independent_of_ring_order(communicator_class, order_independent):
    torch.manual_seed(0)
    parts, sums = list(torch.randn(4, TOKENS, WIDTH).bfloat16()), []
    for first in range(4):
        ring = FakeRing(parts, first)
        shard = communicator_class(
            SimpleNamespace(world_size=4, rank_in_group=0, hierarchical=None, cpu_group=ring, device_group=ring)
        )
        sums.append(torch.stack([shard.all_reduce(parts[0].clone()), shard.reduce_scatter(parts[0].repeat(4, 1), 0)]))
    assert sums[0].dtype == torch.bfloat16
    assert (
        all(torch.equal(total, sum(part.double() for part in parts).bfloat16().expand_as(total)) for total in sums)
        is order_independent
    )


@pytest.mark.parametrize(
    ("invariant", "requested", "shards", "exact"),
    [("1", False, 4, True), ("1", True, 2, False), ("0", False, 4, False), ("0", True, 8, True)],
)
def test_float64_communicator_is_used_only_when_needed(monkeypatch, invariant, requested, shards, exact):
    """A CPU rank with exact sums has already unset VLLM_BATCH_INVARIANT."""
    monkeypatch.setattr(partial_sums, "exact", requested)
    monkeypatch.setenv("VLLM_BATCH_INVARIANT", invariant)
    monkeypatch.setattr(TPEpochGroups, "register_with_vllm", lambda _: None)
    monkeypatch.setattr(parallel_state, "_TP", SimpleNamespace(destroy=lambda: None))
    monkeypatch.setattr(partial_sums, "tp_group", partial_sums.tp_group)
    TPEpochGroups.install_shard(0, 2, TPShard(0, shards), torch.device("cpu"))
    assert isinstance(parallel_state.get_tp_group().device_communicator, Float64Communicator) is exact


def test_partial_sums_of_another_layer_are_ignored() -> None:
    rounded, other = torch.ones(2, TOKENS, WIDTH)
    partial_sums.put(other, other.double())
    assert partial_sums.take(rounded) is rounded
    assert partial_sums.take(other) is other


def test_rounding_kernel_is_logged_once() -> None:
    partial_sums.exact = True
    with structlog.testing.capture_logs() as logs:
        for _ in range(3):
            partial_sums.take(torch.ones(1))
    assert [entry["event"] for entry in logs] == ["tokens_may_differ"]
