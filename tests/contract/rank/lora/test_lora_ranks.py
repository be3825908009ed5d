"""LoRA adapters give the same tokens in ranks of several processes as in one process, whichever layers they change."""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from vllm.lora.layers import LoRAMapping

from elastic_daemon.rank.distributed.tp_groups import TPShard
from elastic_daemon.rank.lora.token_mapping import SequenceParallelPunicaWrapper, shard_lora_mapping
from tests.contract.models.families import FAMILIES
from tests.contract.rank.tensor_parallel.test_tp_ranks import assert_same
from tests.contract.rank.tensor_parallel.tp_ranks import BUNDLED, told

pytestmark = [pytest.mark.contract, pytest.mark.timeout(900)]

SPLIT = {
    "granitemoehybrid:2": {"mamba.in_proj"},
    "qwen3_next:2": {"linear_attn.in_proj_ba", "linear_attn.in_proj_qkvz"},
}
"""Families with recurrent layers, and those of them that their processes split in a way of their own."""
UNADAPTABLE = ("cohere2_moe", "mimo_v2", "step3p5")
"""vLLM has no adapters for them, in one process either."""
COMPARED = (
    [f"{name}:2" for name, family in FAMILIES.items() if not family.refused and name not in UNADAPTABLE]
    if "ALL_FAMILIES" in os.environ
    else ["glm4_moe:2", *SPLIT]
)
COMPARED.append(f"{BUNDLED}:4")  # two processes have the same keys of its attention


@pytest.fixture(scope="module")
def answers(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    directory = str(tmp_path_factory.mktemp("adapted"))
    return told("tests.contract.rank.lora.lora_ranks", directory, *COMPARED)


@pytest.mark.parametrize("asked", COMPARED)
@pytest.mark.slow
@pytest.mark.ci
def test_adapted_ranks_say_what_one_process_says(answers: dict[str, Any], asked: str) -> None:
    found = answers[asked]
    assert "error" not in found, found["error"]
    shards = int(asked.rpartition(":")[2])
    for number, process in enumerate(found["together"]):
        assert isinstance(process, list), process
        assert_same(process[0], found["one"][number // shards])
    for adapted, plain in zip(found["one"], found["plain"], strict=True):
        assert all(said != without for said, without in zip(adapted[:2], plain[:2], strict=True)), "adapters matter"
    assert_same(found["one"][0][2:], found["plain"][0][2:])


@pytest.mark.parametrize("asked", SPLIT)
def test_adapters_of_layers_that_are_split_in_another_way_are_refused(answers: dict[str, Any], asked: str) -> None:
    found = answers[asked]
    assert {name.split(".", 3)[3] for name in found["split"]} == SPLIT[asked]
    named = f"--lora-modules split: it changes layers (model.layers.0.{min(SPLIT[asked])}"
    assert named in found["refused"]
    kind = min(SPLIT[asked]).split(".")[0]
    assert any(name.endswith(f"{kind}.out_proj") for name in found["dense"])
    assert not any("conv1d" in name for name in found["dense"]), "no kernel would add anything to it"


@pytest.mark.parametrize(
    ("tokens", "parts"),
    [
        ((1, 1, 2, 0, 3), [(1, 1, 2), (0, 3, 0)]),
        ((1, 2, 3, 4), [(1, 2), (3, 4)]),
        ((5,), [(5,), (0,), (0,)]),
        ((1, 2, 3, 4, 5), [(1, 2), (3, 4), (5, 0), (0, 0)]),
    ],
)
def test_each_process_knows_the_adapters_of_its_tokens(tokens: tuple[int, ...], parts: list[tuple[int, ...]]) -> None:
    """Those that vLLM gives it: equal numbers, one process after the other."""
    mapping = LoRAMapping(tokens, (7,), is_prefill=True)
    found = [shard_lora_mapping(mapping, TPShard(index, len(parts))) for index in range(len(parts))]
    assert [part.index_mapping for part in found] == parts
    assert {(part.prompt_mapping, part.is_prefill) for part in found} == {((7,), True)}


def test_a_layer_goes_by_the_tokens_that_it_gets() -> None:
    def kernels(name: str, tokens: int) -> Any:
        return SimpleNamespace(
            name=name, token_lora_indices=torch.zeros(tokens), add_lora_linear=lambda *given, **named: (name, *given)
        )

    adapted = SequenceParallelPunicaWrapper(kernels("all", 5), kernels("part", 3))
    whole, part = torch.zeros(5, 2), torch.zeros(3, 2)
    assert adapted.add_lora_linear(whole, whole, "weights")[::3] == ("all", "weights")
    assert adapted.add_lora_linear(part, part, "weights")[::3] == ("part", "weights")
    assert adapted.name == "all"
