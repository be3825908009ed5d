"""No rank serves weights that differ from those of its peers."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.experts.weights import ServedWeights, pack_tensors
from elastic_daemon.controller.placement import initial
from tests.unit.controller.driver import LAYERS, POLICY, Shell, events, killed, of


def files(**tensors):
    tensors = {"embed": "aaaaa", "expert": "bbbbb"} | tensors
    return (p.WeightFile("model.safetensors", str(tensors), pack_tensors(tensors)),)


GOOD, BAD = files(), files(expert="00000")


def ready(shell, rank, weights):
    held = initial(POLICY.experts, LAYERS, shell.start_of(rank).members, POLICY.slots).expert_maps[rank]
    shell.expert_maps[rank] = held
    return shell.send(p.RankReady(*shell.identity(rank), LAYERS, shell.expert_map(rank), weights=weights))


@pytest.mark.parametrize(
    ("copies", "kept_out"),
    [
        ([("", GOOD), ("a", BAD)], [1]),
        ([("", BAD), ("", BAD), ("", BAD), ("a", GOOD), ("b", GOOD)], [0, 1, 2]),
        ([("b", BAD), ("a", GOOD)], [0]),
        ([("", GOOD), ("a", GOOD)], []),
    ],
)
def test_first_group_serves_the_copy_of_most_nodes_or_else_the_heads(copies, kept_out):
    weights = ServedWeights()
    for rank, (node, copy) in enumerate(copies):
        assert weights.check(rank, copy, node) is None
    reasons = weights.elect({rank: node for rank, (node, _) in enumerate(copies)})
    assert sorted(reasons) == kept_out and weights.files == GOOD
    assert all(
        "tensor expert " in reason and f"node {copies[rank][0]}".strip() in reason for rank, reason in reasons.items()
    )


def test_draft_model_is_compared_but_is_no_part_of_the_identity():
    draft, plain, drafting = (
        replace(GOOD[0], name=f"{p.DRAFT_PREFIX}model.safetensors"),
        ServedWeights(),
        ServedWeights(),
    )
    for weights, copy in ((plain, GOOD), (drafting, (draft, *GOOD))):
        weights.check(0, copy, "")
        weights.elect({0: ""})
    assert plain.target_digest == drafting.target_digest
    assert p.DRAFT_PREFIX in drafting.check(1, (replace(draft, digest="other"), *GOOD), "")


@pytest.mark.parametrize("lost", [(1,), (0, 1, 2, 3)])
def test_restarted_rank_stays_out_until_its_file_is_restored(lost):
    shell = Shell(replace(POLICY, restore=True))
    for rank in range(4):
        ready(shell, rank, GOOD)
    shell.send(p.FrontendReady())
    shell.settle()
    shell.exited(*lost)
    while shell.respond_once():
        pass
    shell.send(p.Tick(), after=1.0)
    assert shell.start_of(1).weights == GOOD
    actions = ready(shell, 1, BAD)
    assert killed(actions) == [1] and "tensor expert " in events("weights_differ", actions)[0]["reason"]
    shell.send(p.Tick(), after=60.0)
    assert not killed(ready(shell, 1, GOOD))
    assert shell.snapshot.weights == of(p.Publish, shell.actions)[-1].membership.weights
