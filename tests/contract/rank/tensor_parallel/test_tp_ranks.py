"""Two ranks with tensor and expert parallelism give the same output as a single process, on real groups."""

import contextlib
import json
import os
import re
from types import SimpleNamespace
from typing import Any

import pytest
from vllm.config import CUDAGraphMode

from elastic_daemon.controller.integrity.audit_vote import audits_agree
from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.config.tensor_parallel import (
    TESTED_ARCHS,
    TESTED_MULTIMODAL_ARCHS,
    TESTED_TRANSFORMERS_ARCHS,
    check_tp_config,
)
from tests.contract.models.families import FAMILIES, write
from tests.contract.models.multimodal_prompts import READERS
from tests.contract.rank.same_outputs import assert_same
from tests.contract.rank.tensor_parallel.tp_ranks import BUNDLED, RANKS, dtype, run_for_results
from tests.support import fork_server

pytestmark = [pytest.mark.slow, pytest.mark.contract, pytest.mark.timeout(900)]

SERVED = [name for name, family in FAMILIES.items() if not family.refused]
SHARDS = 2
SOME = ["deepseek_v3", "glm4_moe", "glm4_moe_lite", "solar_open"]
COMPARED = [BUNDLED, *(SERVED if "ALL_FAMILIES" in os.environ else SOME)]
"""Each family takes ten seconds. Set ALL_FAMILIES=1 after changing groups or layers."""
REFUSED = "jamba:2"
ROUNDING = 0.03
"""The tolerance for a bfloat16 logprob, because each shard rounds its part of a sum. Weights that differ in their last
bit change it by as much, and a missing half of a sum changes it by 0.5."""
FREE_WITHIN_S = 10.0  # a collective that is not aborted waits for ten minutes


@pytest.fixture(scope="module")
def answers(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The results of all families, from a single process."""
    directory = str(tmp_path_factory.mktemp("sharded"))
    requested = [f"{name}:{SHARDS}" for name in COMPARED]
    return run_for_results("tests.contract.rank.tensor_parallel.tp_ranks", directory, *requested, REFUSED)


def test_all_served_architectures_can_be_compared() -> None:
    assert {FAMILIES[name].model for name in SERVED} == TESTED_ARCHS | TESTED_TRANSFORMERS_ARCHS
    assert {reader.architecture for reader in READERS.values()} == TESTED_MULTIMODAL_ARCHS


@pytest.mark.parametrize("family", COMPARED)
def test_two_ranks_match_stock_vllm(answers: dict[str, Any], family: str) -> None:
    result = answers[f"{family}:{SHARDS}"]
    assert "failed" not in result, result
    by_rank = [result["stock"][rank] for rank in range(RANKS) for _ in range(SHARDS)]
    for output, expected in zip(result["together"], by_rank, strict=True):
        assert_same(output, expected)


@pytest.mark.parametrize("family", COMPARED)
def test_shards_survive_the_death_of_the_other_rank(answers: dict[str, Any], family: str) -> None:
    result = answers[f"{family}:{SHARDS}"]
    assert len(result["survivors"]) == SHARDS
    for survivor in result["survivors"]:
        assert survivor["peer_fault"]
        assert survivor["freed_s"] < FREE_WITHIN_S
        for output, expected in zip(survivor["alone"], result["stock"], strict=True):
            assert_same(output, expected)


@pytest.mark.parametrize("family", COMPARED)
def test_rank_without_peers_matches_without_sequence_parallelism(answers: dict[str, Any], family: str) -> None:
    result = answers[f"{family}:{SHARDS}"]
    assert [process.get("sequence_parallel", process) for process in result["lone"]] == [False] * SHARDS
    for process in result["lone"]:
        for output, expected in zip(process["outputs"], result["stock"], strict=True):
            assert_same(output, expected, 1e-4 if dtype(family) == "float32" else ROUNDING)


@pytest.mark.parametrize("family", COMPARED)
def test_audits_agree_across_shards_and_groups(answers: dict[str, Any], family: str) -> None:
    result = answers[f"{family}:{SHARDS}"]
    first, *others = (process["audit"] for process in (*result["survivors"], *result["lone"]))
    assert all(len(other) == len(first) and audits_agree(first, other) for other in others)


def test_torch_compiles_nothing_while_serving(answers: dict[str, Any]) -> None:
    """All ranks and clients would wait for a compilation during a step."""
    assert [survivor["compiled"] for survivor in answers[f"{BUNDLED}:{SHARDS}"]["survivors"]] == [0] * SHARDS


def test_untested_architecture_is_refused(answers: dict[str, Any]) -> None:
    errors = [process["error"] for process in answers[REFUSED]["failed"]]
    assert any("--tensor-parallel-size 2" in error and "JambaForCausalLM" in error for error in errors)


def test_sharded_shared_expert_is_refused(tmp_path):
    model = write("qwen3_moe", tmp_path / "model")
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"shared_expert_intermediate_size": 64}))
    flags = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--max-model-len", "256", "--port", "0")
    flags += ("--runtime-dir", str(tmp_path / "run"))
    status, output = fork_server.run("elastic_daemon.cli", "serve", str(model), *flags, timeout_s=120)
    assert status == 2
    assert re.search(r"--tensor-parallel-size 2\b.*model\.layers\.0\.mlp\.experts", output)


@pytest.mark.parametrize(
    ("name", "ranks", "features", "refused"),
    [
        ("Qwen3Moe", 2, (), None),
        ("MiniMaxM2", 2, (), None),
        ("DeepseekV4", 1, ("speculative", "pieces"), None),
        ("DeepseekV4", 2, (), "DeepseekV4ForCausalLM"),
        ("Jamba", 1, (), "JambaForCausalLM"),
        ("Qwen3Moe", 1, ("lora",), "--enable-lora"),
        ("Qwen3Moe", 1, ("kv_transfer",), "KV cache"),
        ("Qwen3Moe", 2, ("speculative",), "--speculative-config"),
        ("Qwen3Moe", 2, ("pieces",), "piecewise"),
    ],
)
def test_untested_gpu_configurations_require_experimental(name, ranks, features, refused):
    graphs = CUDAGraphMode.FULL_AND_PIECEWISE if "pieces" in features else CUDAGraphMode.FULL_DECODE_ONLY
    config = SimpleNamespace(
        **{f"{feature}_config": feature in features or None for feature in ("lora", "kv_transfer", "speculative")},
        compilation_config=SimpleNamespace(cudagraph_mode=graphs),
        parallel_config=SimpleNamespace(tensor_parallel_size=2),
        device_config=SimpleNamespace(device_type="cuda"),
        model_config=SimpleNamespace(architecture=f"{name}ForCausalLM", using_transformers_backend=bool),
    )
    check_tp_config(config, ranks, experimental=True)
    with pytest.raises(ConfigError, match=f"{refused}.*--experimental") if refused else contextlib.nullcontext():
        check_tp_config(config, ranks, experimental=False)
