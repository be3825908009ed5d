"""Two ranks say what one process says, also where each has several.

That is tensor parallelism within a rank, and expert parallelism over all, on real groups.
"""

from __future__ import annotations

import contextlib
import json
import os
from types import SimpleNamespace
from typing import Any

import pytest
from vllm.config import CUDAGraphMode

from elastic_daemon.errors import ConfigError
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.config.tensor_parallel import (
    TESTED_ARCHS,
    TESTED_MULTIMODAL_ARCHS,
    TESTED_TRANSFORMERS_ARCHS,
    check_tp_config,
)
from tests.contract.models.families import FAMILIES, write
from tests.contract.models.multimodal_prompts import READERS
from tests.contract.rank.tensor_parallel.tp_ranks import BUNDLED, RANKS, Said, dtype, told
from tests.support import fork_server

pytestmark = [pytest.mark.contract, pytest.mark.timeout(900)]

SERVED = [name for name, family in FAMILIES.items() if not family.refused]
SHARDS = 2
SOME = ["deepseek_v3", "glm4_moe", "glm4_moe_lite", "solar_open"]
COMPARED = [BUNDLED, *(SERVED if "ALL_FAMILIES" in os.environ else SOME)]
"""Each takes ten seconds. After a change of groups or layers: ALL_FAMILIES=1."""
REFUSED = "jamba:2"
ROUNDING = 0.03
"""Of a logprob in bfloat16, where each process rounds its part of a sum. Weights that differ in their last bit change
it by as much, and half of a sum that is missing by 0.5."""
FREE_WITHIN_S = 10.0
"""A collective whose connections nobody breaks waits for ten minutes."""


@pytest.fixture(scope="module")
def answers(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """One process for all, as for `test_families`."""
    directory = str(tmp_path_factory.mktemp("sharded"))
    asked = [f"{name}:{SHARDS}" for name in COMPARED]
    return told("tests.contract.rank.tensor_parallel.tp_ranks", directory, *asked, REFUSED)


def assert_same(said: Said, expected: Said, within: float = 1e-4) -> None:
    for tokens, wanted in zip(said, expected, strict=True):
        assert [token for token, _ in tokens] == [token for token, _ in wanted]
        assert [logprob for _, logprob in tokens] == pytest.approx([logprob for _, logprob in wanted], abs=within)


def test_all_that_is_served_can_be_compared() -> None:
    assert {FAMILIES[name].model for name in SERVED} == TESTED_ARCHS | TESTED_TRANSFORMERS_ARCHS
    assert {reader.architecture for reader in READERS.values()} == TESTED_MULTIMODAL_ARCHS


@pytest.mark.parametrize("family", COMPARED)
@pytest.mark.slow
@pytest.mark.ci
def test_two_ranks_say_what_one_process_says(answers: dict[str, Any], family: str) -> None:
    found = answers[f"{family}:{SHARDS}"]
    assert "failed" not in found, found
    by_rank = [found["stock"][rank] for rank in range(RANKS) for _ in range(SHARDS)]
    for said, expected in zip(found["together"], by_rank, strict=True):
        assert_same(said, expected)


@pytest.mark.parametrize("family", COMPARED)
def test_the_processes_of_a_rank_come_free_and_go_on_when_the_other_rank_is_killed(
    answers: dict[str, Any], family: str
) -> None:
    found = answers[f"{family}:{SHARDS}"]
    assert len(found["survivors"]) == SHARDS
    for survivor in found["survivors"]:
        assert survivor["peer_fault"]
        assert survivor["freed_s"] < FREE_WITHIN_S
        for said, expected in zip(survivor["alone"], found["stock"], strict=True):
            assert_same(said, expected)


@pytest.mark.parametrize("family", COMPARED)
def test_a_rank_that_never_has_peers_says_the_same_with_fewer_collectives(answers: dict[str, Any], family: str) -> None:
    found = answers[f"{family}:{SHARDS}"]
    assert [process.get("shares_out", process) for process in found["lone"]] == [False] * SHARDS
    for process in found["lone"]:
        for said, expected in zip(process["said"], found["stock"], strict=True):
            assert_same(said, expected, 1e-4 if dtype(family) == "float32" else ROUNDING)


def test_what_torch_compiles_is_compiled_before_a_rank_serves(answers: dict[str, Any]) -> None:
    """In a step all ranks would wait for it, and all clients."""
    assert [survivor["compiled"] for survivor in answers[f"{BUNDLED}:{SHARDS}"]["survivors"]] == [0] * SHARDS


def test_what_was_not_compared_is_refused(answers: dict[str, Any]) -> None:
    errors = [process["error"] for process in answers[REFUSED]["failed"]]
    assert any("--tensor-parallel-size 2: JambaForCausalLM is not proven" in error for error in errors)


def test_so_is_a_shared_expert_of_which_each_token_would_get_a_part(tmp_path):
    model = write("qwen3_moe", tmp_path / "model")
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps(config | {"shared_expert_intermediate_size": 64}))
    flags = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--max-model-len", "256", "--port", "0")
    flags += ("--runtime-dir", str(tmp_path / "run"))
    status, said = fork_server.run("elastic_daemon.cli", "serve", str(model), *flags, timeout_s=120)
    assert status == 2
    assert "--tensor-parallel-size 2: in model.layers.0.mlp.experts" in said


@pytest.mark.parametrize(
    ("name", "ranks", "given", "refused"),
    [
        ("Qwen3Moe", 2, (), None),
        ("MiniMaxM2", 2, (), None),
        ("DeepseekV4", 1, ("speculative", "pieces"), None),
        ("DeepseekV4", 2, (), "on several ranks"),
        ("Jamba", 1, (), "JambaForCausalLM"),
        ("Qwen3Moe", 2, ("older",), "another vLLM"),
        ("Qwen3Moe", 1, ("lora",), "--enable-lora"),
        ("Qwen3Moe", 1, ("kv_transfer",), "host memory"),
        ("Qwen3Moe", 2, ("speculative",), "--speculative-config"),
        ("Qwen3Moe", 2, ("pieces",), "piecewise"),
    ],
)
def test_what_has_not_run_on_gpus_is_an_experiment(monkeypatch, name, ranks, given, refused):
    monkeypatch.setattr(VLLM, "scaled_down_models_tested", "older" not in given)
    graphs = CUDAGraphMode.FULL_AND_PIECEWISE if "pieces" in given else CUDAGraphMode.FULL_DECODE_ONLY
    config = SimpleNamespace(
        **{f"{one}_config": one in given or None for one in ("lora", "kv_transfer", "speculative")},
        compilation_config=SimpleNamespace(cudagraph_mode=graphs),
        parallel_config=SimpleNamespace(tensor_parallel_size=2),
        device_config=SimpleNamespace(device_type="cuda"),
        model_config=SimpleNamespace(architecture=f"{name}ForCausalLM", using_transformers_backend=bool),
    )
    check_tp_config(config, ranks, experimental=True)
    with pytest.raises(ConfigError, match=f"{refused}.*--experimental") if refused else contextlib.nullcontext():
        check_tp_config(config, ranks, experimental=False)
