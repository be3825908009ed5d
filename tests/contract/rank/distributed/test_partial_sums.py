"""What ranks have added comes home unrounded where a layer has left it so."""

from __future__ import annotations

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
def as_it_was(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(epoch_groups, "get_forward_context", lambda: SimpleNamespace(dp_metadata=None))
    yield
    partial_sums.exact = False


class Others:
    """The connections of rank 0. `others`: what each other rank has for its tokens."""

    def __init__(self, others: list[torch.Tensor]) -> None:
        self._others = others

    def reduce_scatterv(self, summed: torch.Tensor, sent: torch.Tensor, *_: Any) -> CompletedWork:
        torch.sum(torch.stack([sent[:TOKENS], *self._others]), dim=0, out=summed)
        return CompletedWork()


def home(parts: list[torch.Tensor], exact: bool) -> torch.Tensor:
    """What rank 0 makes of its tokens. `parts`: of each rank, the outputs of its experts, [tokens, some, width]."""
    sums = [part.double().sum(dim=1) for part in parts]
    rounded = [each.bfloat16() for each in sums]
    group = SimpleNamespace(
        world_size=len(parts), rank_in_group=0, hierarchical=None, device_group=Others((sums if exact else rounded)[1:])
    )
    own = rounded[0].repeat(len(parts), 1)  # it has something to say of the tokens of all ranks
    if exact:
        partial_sums.put(own, sums[0].repeat(len(parts), 1))
    return EpochCommunicator(cast(EpochGroup, group)).combine(own)


def test_the_sum_is_that_of_one_rank_only_if_none_rounds() -> None:
    torch.manual_seed(0)
    outputs = torch.randn(TOKENS, CHOSEN, WIDTH).bfloat16()
    alone = home([outputs], exact=True)
    for parts in (outputs.split([4, 4], dim=1), outputs.split([1, 5, 2], dim=1), outputs.split([2] * 4, dim=1)):
        assert torch.equal(home(list(parts), exact=True), alone)
        assert not torch.equal(home(list(parts), exact=False), alone)


class Ring:
    """The connections of a shard, which add in the type of the tensors, from the part of shard `first` on."""

    def __init__(self, parts, first):
        self._parts = parts[first:] + parts[:first]

    def allreduce(self, tensors):
        tensors[0].copy_(sum(part.to(tensors[0].dtype) for part in self._parts))
        return CompletedWork()

    def reduce_scatterv(self, summed, sent, *_):
        return self.allreduce([summed])


@pytest.mark.parametrize(("kind", "alike"), [(EpochCommunicator, False), (Float64Communicator, True)])
def test_four_shards_have_one_sum_in_any_order(kind, alike):
    torch.manual_seed(0)
    parts, sums = list(torch.randn(4, TOKENS, WIDTH).bfloat16()), []
    for first in range(4):
        ring = Ring(parts, first)
        shard = kind(
            SimpleNamespace(world_size=4, rank_in_group=0, hierarchical=None, cpu_group=ring, device_group=ring)
        )
        sums.append(torch.stack([shard.all_reduce(parts[0].clone()), shard.reduce_scatter(parts[0].repeat(4, 1), 0)]))
    assert sums[0].dtype == torch.bfloat16
    assert (
        all(torch.equal(one, sum(part.double() for part in parts).bfloat16().expand_as(one)) for one in sums) is alike
    )


@pytest.mark.parametrize(
    ("invariant", "wanted", "shards", "exact"),
    [("1", False, 4, True), ("1", True, 2, False), ("0", False, 4, False), ("0", True, 8, True)],
)
def test_only_who_needs_it_adds_exactly(monkeypatch, invariant, wanted, shards, exact):
    """A rank on CPU that wants exact sums has switched the variable off by then."""
    monkeypatch.setattr(partial_sums, "exact", wanted)
    monkeypatch.setenv("VLLM_BATCH_INVARIANT", invariant)
    monkeypatch.setattr(TPEpochGroups, "register_with_vllm", lambda _: None)
    monkeypatch.setattr(parallel_state, "_TP", SimpleNamespace(destroy=lambda: None))
    monkeypatch.setattr(partial_sums, "tp_group", partial_sums.tp_group)
    TPEpochGroups.install_shard(0, 2, TPShard(0, shards), torch.device("cpu"))
    assert isinstance(parallel_state.get_tp_group().device_communicator, Float64Communicator) is exact


def test_what_another_layer_has_left_is_not_taken() -> None:
    rounded, other = torch.ones(2, TOKENS, WIDTH)
    partial_sums.put(other, other.double())
    assert partial_sums.take(rounded) is rounded
    assert partial_sums.take(other) is other


def test_kernels_that_round_are_named_once() -> None:
    partial_sums.exact = True
    with structlog.testing.capture_logs() as logs:
        for _ in range(3):
            partial_sums.take(torch.ones(1))
    assert [line["event"] for line in logs] == ["tokens_may_differ"]
