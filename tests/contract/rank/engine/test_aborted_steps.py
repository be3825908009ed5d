"""Invalid data from aborted steps does not affect later tokens."""

from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from vllm.v1.worker.gpu.model_runner import GPUModelRunner

from elastic_daemon.rank.worker.abort_cleanup import SANITIZE_BATCH_BLOCKS, KVBlockSanitizer
from elastic_daemon.rank.worker.runner_v2 import ElasticRunnerV2
from elastic_daemon.vllm_compat.by_version import VLLM
from tests.contract.models.draft_models import drafting_flags
from tests.contract.rank.engine.aborted_steps import PROMPTS, TOKENS
from tests.e2e.cluster import expected_streams
from tests.support import fork_server

pytestmark = pytest.mark.contract

NAN = float("nan")


@pytest.mark.parametrize(
    ("dtype", "name", "stored_as"),
    [
        (torch.float32, "auto", torch.float32),
        (torch.bfloat16, "auto", torch.bfloat16),
        (torch.float8_e4m3fn, "fp8", torch.uint8),
        (torch.float8_e4m3fn, "fp8", torch.float8_e4m3fn),
        (torch.float8_e5m2, "fp8_e5m2", torch.uint8),
    ],
)
def test_sanitizer_zeroes_only_non_finite_values(dtype: torch.dtype, name: str, stored_as: torch.dtype) -> None:
    blocks, parts = SANITIZE_BATCH_BLOCKS + 2, 2  # a kernel may use smaller blocks than the scheduler
    cache = torch.ones(blocks * parts, 2, 4, 8).to(dtype)
    cache[:, 1, 3] = torch.tensor([NAN, 2.0, -NAN, 0.5] * 2).to(dtype)
    layers = [
        SimpleNamespace(kv_cache=cache.view(stored_as), kv_cache_dtype=name),
        SimpleNamespace(),
        SimpleNamespace(kv_cache=()),
    ]
    KVBlockSanitizer(layers, blocks).zero_block_ids(list(range(1, blocks)))
    values = cache.float()
    assert values[:parts, 1, 3].isnan().any(), "block 0 was not requested"
    assert values[parts:, 1, 3].unique(dim=0).tolist() == [[0.0, 2.0, 0.0, 0.5] * 2]
    assert values[:, 0].unique().tolist() == values[:, 1, :3].unique().tolist() == [1.0]


def test_sanitizer_skips_unknown_cache_formats() -> None:
    """Some formats contain scales, and some layers store other state."""
    packed, state = torch.full((4, 1, 2, 8), 0x7F, dtype=torch.uint8), torch.full((4, 8), -float("inf"))
    layers = [SimpleNamespace(kv_cache=packed, kv_cache_dtype="fp8_ds_mla"), SimpleNamespace(kv_cache=state)]
    KVBlockSanitizer(layers, 4).zero_block_ids([0, 1, 2, 3])
    assert (packed.unique().tolist(), state.unique().tolist()) == ([0x7F], [-float("inf")])


def test_sampled_ids_are_clamped_to_the_vocabulary(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sampler may return any id for NaN logits."""
    sampled = SimpleNamespace(sampled_token_ids=torch.tensor([[-1], [5], [127], [1023]]))
    monkeypatch.setattr(GPUModelRunner, "sample", lambda *_: (sampled, "accepted", "rejected"))
    runner = ElasticRunnerV2.__new__(ElasticRunnerV2)
    runner.vocab_size, runner.parallel_config = 128, SimpleNamespace(enable_eplb=True)
    assert runner.sample("states", "batch", None) == (sampled, "accepted", "rejected")
    assert sampled.sampled_token_ids.tolist() == [[0], [5], [127], [127]]


@pytest.mark.skipif(VLLM.has_runner_v1, reason="on CPU, this vLLM has only one step in flight")
@pytest.mark.parametrize(
    "method", [None, "ngram", "draft_model", "eagle3", pytest.param("mtp", marks=pytest.mark.newer_vllm)]
)
def test_requests_survive_nan_from_aborted_steps(method: str | None, tmp_path: Path) -> None:
    flags = drafting_flags(method, tmp_path / "model") if method else ()
    result = fork_server.run_for_json("tests.contract.rank.engine.aborted_steps", str(tmp_path), *flags, timeout_s=280)
    assert [len(tokens) for tokens in result["undisturbed"]] == [TOKENS] * len(PROMPTS)
    assert result["aborted"] == result["undisturbed"]
    if method != "mtp":  # MTP uses another model than the bundled one
        assert result["aborted"] == [answer.token_ids for answer in expected_streams(PROMPTS, TOKENS)]
