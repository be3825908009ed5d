"""For each model family, a rank that reloaded lost experts matches stock vLLM, or the model is refused."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.checkpoint.size.estimate import load_text_config, read_model_size
from elastic_daemon.checkpoint.size.kv_cache import estimate_kv_cache
from tests.contract.models.families import FAMILIES
from tests.support import fork_server

pytestmark = [pytest.mark.slow, pytest.mark.contract, pytest.mark.timeout(900)]

LOGPROB_TOLERANCE = 1e-5
"""MLA sums in a different order when the batch changes."""


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("families")


@pytest.fixture(scope="module")
def answers(directory: Path) -> dict[str, Any]:
    """Run all families in one process, because importing vLLM dominates the startup time."""
    status, output = fork_server.run("tests.contract.models.family_ranks", str(directory), *FAMILIES, timeout_s=800)
    assert status == 0, output[-3000:]
    lines = [json.loads(line) for line in output.splitlines() if line.startswith('{"family"')]
    return {answer["family"]: answer for answer in lines}


@pytest.mark.parametrize("family", [name for name, family in FAMILIES.items() if not family.refused])
def test_reloaded_experts_match_stock_vllm(answers: dict[str, Any], family: str) -> None:
    stock, recovered = answers[family]["stock"]["said"], answers[family]["recovered"]
    assert "error" not in recovered, recovered
    assert recovered["lost"] > 0
    assert recovered["wrong"] == 0
    assert recovered["audited"]
    assert recovered["by_calls"] == recovered["lost"]
    for want, got in zip(stock, recovered["said"], strict=True):
        assert [token for token, _ in got] == [token for token, _ in want]
        assert [logprob for _, logprob in got] == pytest.approx([logprob for _, logprob in want], abs=LOGPROB_TOLERANCE)


@pytest.mark.parametrize("family", [name for name, family in FAMILIES.items() if family.refused])
def test_unsupported_family_is_refused(answers: dict[str, Any], family: str) -> None:
    error = answers[family]["recovered"]["error"]
    assert error.startswith("ConfigError: ")
    assert FAMILIES[family].refused in error


@pytest.mark.parametrize("family", FAMILIES)
def test_plan_sizes_experts_from_the_config_alone(answers, directory, family, tmp_path):
    stored = read_model_size(directory / family)
    shutil.copy(directory / family / "config.json", tmp_path)
    computed = read_model_size(tmp_path, other_bytes=stored.other_bytes)
    assert (computed.experts, computed.layers) == (stored.experts, stored.layers)
    assert computed.expert_bytes == pytest.approx(stored.expert_bytes, rel=0.01)  # The estimate omits biases.
    if "lost" in (recovered := answers[family]["recovered"]):
        assert recovered["lost"] == stored.layers * stored.experts // 2


@pytest.mark.parametrize("family", [name for name, family in FAMILIES.items() if not family.refused])
def test_plan_has_the_kv_cache_size_of_vllm_or_asks(answers, directory, family):
    size = estimate_kv_cache(load_text_config(directory / family), 1, 4 if FAMILIES[family].dtype == "float32" else 2)
    assert (size is None) == (family in ("granitemoehybrid", "jamba", "kimi_linear", "lfm2_moe", "nemotron_h"))
    if size is not None:
        assert size.bytes_per_token + size.window_bytes_per_token == answers[family]["stock"]["kv_bytes_per_token"]
