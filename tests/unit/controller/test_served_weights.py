"""No rank serves weights that differ from those of its peers."""

import re
from dataclasses import replace

import pytest

from elastic_daemon.checkpoint.versions import VersionCheck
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


OLD, MIXED, NEW = {"1": "a", "2": "b"}, {"1": "A", "2": "b"}, {"1": "A", "2": "B"}


def as_files(shards):
    return tuple(p.WeightFile(name, digest, b"") for name, digest in shards.items())


@pytest.mark.parametrize(
    ("served", "shards", "is_refused"),
    [
        ([OLD], OLD, False),
        ([OLD], NEW, False),
        ([OLD], MIXED, True),
        ([OLD], {"1": "a"}, True),
        ([OLD], OLD | {"3": "c"}, True),
        ([OLD], {"x": "a", "y": "b"}, False),  # renamed
        ([OLD], {"x": "a", "y": "B"}, True),
        ([{"1": "a"}], {"1": "A"}, False),
        ([{}], MIXED, False),
        ([{}, OLD], MIXED, True),  # a new head, and a worker node that remembers
        ([OLD, MIXED], MIXED, False),  # accepted while the first node was away
        ([OLD], {}, False),  # dummy weights
        ([{"1": "a x", "2": "b y"}], {"1": "A x", "2": "B y"}, True),  # every shard still has its old end
        ([{"1": "a x", "2": "b y"}], {"1": "A X", "2": "B Y"}, False),
    ],
)
def test_only_a_partly_replaced_checkpoint_is_refused(served, shards, is_refused):
    assert bool(VersionCheck("/m", tuple(served)).find_refusal(shards)) is is_refused


@pytest.mark.parametrize(
    ("config", "shards", "is_refused"), [("c", OLD, False), ("C", OLD, True), ("c", NEW, False), ("C", NEW, False)]
)
def test_a_new_config_needs_new_shards(config, shards, is_refused):
    check = VersionCheck("/m", (OLD | {"config.json": "c"},), config={"config.json": config})
    assert ("config.json has changed" in (check.find_refusal(shards) or "")) is is_refused


@pytest.mark.parametrize(("location", "commit"), [("/m", ""), ("s3://bucket/m", "ab" * 20)])
def test_the_advised_revision_accepts_the_weights(location, commit):
    check = VersionCheck(location, (OLD,), commit=commit)
    [revision] = re.findall(rf"serve {location} --revision ([\w-]+)", check.find_refusal(MIXED))
    accepting = replace(check, revision=revision)
    assert accepting.find_refusal(MIXED) is None
    assert commit or all(map(accepting.find_refusal, (OLD, NEW, {"1": "a", "2": "B"})))


def test_a_mixture_forms_no_group_and_is_not_recorded():
    shell = Shell()
    weights = shell.controller.core.weights
    weights.version_check = VersionCheck("/m", (OLD,))
    shell.send(p.FrontendReady())
    for rank in range(4):
        ready(shell, rank, as_files(MIXED))
    [end] = of(p.Exit, shell.actions)
    assert end.code == 3 and not of(p.Regroup, shell.actions) and not weights.files and not weights.digest


@pytest.mark.parametrize("workers", ["a", "ab"])
def test_a_mixture_on_the_head_node_alone_is_outvoted(workers):
    weights = ServedWeights()
    weights.version_check = VersionCheck("/m", (OLD,))
    for rank, node in (nodes := dict(enumerate(["", *workers]))).items():
        weights.check(rank, as_files(OLD if node else MIXED), node)
    assert list(weights.elect(nodes)) == [0] and not weights.refusal
