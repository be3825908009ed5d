"""LoRA adapters give the same tokens with and without tensor parallelism, for every adaptable layer."""

import os
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from vllm.lora.layers import LoRAMapping

from elastic_daemon.rank.distributed.tp_groups import TPShard
from elastic_daemon.rank.lora.token_mapping import SequenceParallelPunicaWrapper, shard_lora_mapping
from tests.contract.models.families import FAMILIES
from tests.contract.rank.same_outputs import assert_same
from tests.contract.rank.tensor_parallel.tp_ranks import BUNDLED, run_for_results

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.timeout(900)]

CUSTOM_SHARDED = {
    "granitemoehybrid:2": {"mamba.in_proj"},
    "qwen3_next:2": {"linear_attn.in_proj_ba", "linear_attn.in_proj_qkvz"},
}
"""Families with recurrent layers, and those of their layers that have custom sharding."""
UNADAPTABLE = ("cohere2_moe", "mimo_v2", "step3p5")
"""vLLM does not support LoRA for these, even without tensor parallelism."""
COMPARED = (
    [f"{name}:2" for name, family in FAMILIES.items() if not family.refused and name not in UNADAPTABLE]
    if "ALL_FAMILIES" in os.environ
    else ["deepseek_v3:2", "glm4_moe:2", *CUSTOM_SHARDED]
)
COMPARED.append(f"{BUNDLED}:4")  # its KV heads are replicated across shards


@pytest.fixture(scope="module")
def reports(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    directory = str(tmp_path_factory.mktemp("adapted"))
    return run_for_results("tests.contract.rank.lora.lora_ranks", directory, *COMPARED)


@pytest.mark.parametrize("case", COMPARED)
def test_tensor_parallel_output_matches_single_process(reports: dict[str, Any], case: str) -> None:
    report = reports[case]
    assert "error" not in report, report["error"]
    shards = int(case.rpartition(":")[2])
    for index, process in enumerate(report["together"]):
        assert isinstance(process, list), process
        assert_same(process[0], report["one"][index // shards])
    for adapted, plain in zip(report["one"], report["plain"], strict=True):
        assert all(with_adapter != without for with_adapter, without in zip(adapted[:2], plain[:2], strict=True)), (
            "adapters matter"
        )
    assert_same(report["one"][0][2:], report["plain"][0][2:])


@pytest.mark.parametrize("case", CUSTOM_SHARDED)
def test_adapters_for_custom_sharded_layers_are_rejected(reports: dict[str, Any], case: str) -> None:
    report = reports[case]
    assert {name.split(".", 3)[3] for name in report["split"]} == CUSTOM_SHARDED[case]
    for part in ("--lora-modules split: ", f"(model.layers.0.{min(CUSTOM_SHARDED[case])}", "--tensor-parallel-size 1"):
        assert part in report["refused"]
    kind = min(CUSTOM_SHARDED[case]).split(".")[0]
    assert any(name.endswith(f"{kind}.out_proj") for name in report["dense"])
    assert not any("conv1d" in name for name in report["dense"]), "convolution kernels ignore adapters"


@pytest.mark.parametrize(
    ("tokens", "parts"),
    [
        ((1, 1, 2, 0, 3), [(1, 1, 2), (0, 3, 0)]),
        ((1, 2, 3, 4), [(1, 2), (3, 4)]),
        ((5,), [(5,), (0,), (0,)]),
        ((1, 2, 3, 4, 5), [(1, 2), (3, 4), (5, 0), (0, 0)]),
    ],
)
def test_lora_mapping_is_split_evenly_across_shards(tokens: tuple[int, ...], parts: list[tuple[int, ...]]) -> None:
    mapping = LoRAMapping(tokens, (7,), is_prefill=True)
    mappings = [shard_lora_mapping(mapping, TPShard(index, len(parts))) for index in range(len(parts))]
    assert [part.index_mapping for part in mappings] == parts
    assert {(part.prompt_mapping, part.is_prefill) for part in mappings} == {((7,), True)}


def test_wrapper_is_selected_by_token_count() -> None:
    def fake_wrapper(name: str, tokens: int) -> Any:
        return SimpleNamespace(
            name=name, token_lora_indices=torch.zeros(tokens), add_lora_linear=lambda *args, **kwargs: (name, *args)
        )

    adapted = SequenceParallelPunicaWrapper(fake_wrapper("all", 5), fake_wrapper("part", 3))
    full, part = torch.zeros(5, 2), torch.zeros(3, 2)
    assert adapted.add_lora_linear(full, full, "weights")[::3] == ("all", "weights")
    assert adapted.add_lora_linear(part, part, "weights")[::3] == ("part", "weights")
    assert adapted.name == "all"
