"""Requests with non-finite logits end without a token from them, and the others are not disturbed."""

from pathlib import Path

import pytest
import torch
from vllm.config import VllmConfig, set_current_vllm_config
from vllm.model_executor.layers.logits_processor import LogitsProcessor
from vllm.v1.core.sched.output import SchedulerOutput

from elastic_daemon.rank.integrity.logits_guard import LogitsGuard, get_non_finite_req_ids
from elastic_daemon.wire.engine_ids import NON_FINITE_LOGITS
from tests.contract.models.draft_models import drafting_flags
from tests.contract.models.families import write
from tests.contract.rank.engine.scheduler_parts import sampled
from tests.contract.rank.integrity.guarded_rank import OVERFLOWS, TOKENS
from tests.support import fork_server
from tests.support.lora_adapters import write_adapter

pytestmark = [pytest.mark.contract, pytest.mark.long]

FAILED = [[], NON_FINITE_LOGITS, False]


def check(logits: torch.Tensor, num_draft_tokens: list[int] | None = None) -> set[str]:
    with set_current_vllm_config(VllmConfig()):
        processor = LogitsProcessor(logits.shape[1], logits_as_input=True)
    guard, step = LogitsGuard(processor), SchedulerOutput.make_empty()
    step.num_scheduled_tokens = dict.fromkeys("abc", 1)
    processor(None, torch.full_like(logits, torch.nan))  # a warm-up
    guard.begin_step()
    processor(None, logits)
    return set(get_non_finite_req_ids(guard.end_step(sampled(step, [0]), num_draft_tokens)))


@pytest.mark.newer_vllm
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
def test_one_value_flags_its_request(dtype: torch.dtype, value: float) -> None:
    logits = torch.full((3, 1000), 60000, dtype=dtype)
    assert check(logits) == set()
    logits[1, 999] = value
    assert check(logits) == {"b"}


@pytest.mark.newer_vllm
@pytest.mark.parametrize(("row", "owner"), list(enumerate("aaabcc")))
def test_rows_of_draft_tokens_belong_to_their_request(row: int, owner: str) -> None:
    logits = torch.zeros(6, 8)
    logits[row, 0] = torch.nan
    assert check(logits, [2, 0, 1]) == {owner}


def flags_for(case: str, directory: Path) -> tuple[str, ...]:
    if case == "lora":
        adapter = write_adapter(directory, 1, ("q_proj", "lm_head"))
        return "--enable-lora", "--lora-modules", f"adapter={adapter}"
    if case == "recurrent":
        return "--model", str(write("qwen3_next", directory))
    if case == "sync":
        return ("--no-async-scheduling",)
    return () if case == "default" else drafting_flags(case, directory)


@pytest.mark.parametrize(
    "case",
    [
        pytest.param("default", marks=pytest.mark.newer_vllm),
        "ngram",
        *(pytest.param(case, marks=pytest.mark.slow) for case in ("sync", "eagle3", "lora", "recurrent")),
    ],
)
def test_only_requests_with_non_finite_logits_end(case: str, tmp_path: Path) -> None:
    flags = flags_for(case, tmp_path / "model")
    report = fork_server.run_for_json(
        "tests.contract.rank.integrity.guarded_rank", str(tmp_path), *flags, timeout_s=280
    )
    healthy = report["undisturbed"]
    assert [(len(tokens), reason) for tokens, reason, _ in healthy.values()] == [(TOKENS, None)] * 2
    failed = {"late": [[OVERFLOWS], NON_FINITE_LOGITS, False], "sampled": FAILED, "grammar": FAILED, "chunked": FAILED}
    assert report["overflow"] == healthy | failed
    assert report["generation"] == report["masked"] == healthy
    assert report["inf"] == report["-inf"] == report["prompt"] == {"short": FAILED}
    after_overflow, after_reuse, after_generation = report["nan_blocks"]
    assert after_overflow > 0 == after_reuse == after_generation
