"""The first request for logprobs compiles nothing."""

import dis
import inspect
from types import CodeType

import pytest
import torch
from torch._dynamo.utils import counters
from vllm.v1.sample import sampler

from elastic_daemon.rank.worker.runner_v1 import replacements

pytestmark = pytest.mark.contract


def names(code: CodeType) -> set[str]:
    return {
        str(instruction.argval) for instruction in dis.get_instructions(code) if instruction.opname == "LOAD_GLOBAL"
    }


def test_vllm_calls_the_rank_function_by_its_global_name() -> None:
    assert "batched_count_greater_than" in names(inspect.unwrap(sampler.Sampler.gather_logprobs).__code__)


def test_token_ranks_are_correct_and_not_compiled(undo_patches: None) -> None:
    replacements.install()
    replacements.install()
    counters.clear()
    logprobs = torch.tensor([[-1.0, -2.0, -3.0], [-3.0, -1.0, -2.0]])
    ranks = sampler.batched_count_greater_than(logprobs, torch.tensor([[-2.0], [-1.0]]))
    assert ranks.tolist() == [2, 1]
    assert not counters["frames"], "a frame was given to the compiler"
