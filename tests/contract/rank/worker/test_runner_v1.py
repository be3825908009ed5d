"""Model runner V1 builds a resumed request's state with its earlier output."""

import dis
import inspect
from typing import Any

from vllm.sampling_params import SamplingParams
from vllm.v1.worker import gpu_model_runner
from vllm.v1.worker.cpu_model_runner import CPUModelRunner
from vllm.v1.worker.gpu_model_runner import GPUModelRunner

from elastic_daemon.rank.worker.runner_v1 import replacements
from elastic_daemon.vllm_compat.requests.resume_request import make_resume_params
from tests.contract.vllm_symbols.source_calls import calls


def test_model_runner_builds_request_states_by_their_global_name() -> None:
    function = inspect.unwrap(GPUModelRunner._update_states)
    assert function.__globals__ is vars(gpu_model_runner)
    loads = {i.argval for i in dis.get_instructions(function) if i.opname == "LOAD_GLOBAL"}
    assert "CachedRequestState" in loads
    assert CPUModelRunner._update_states is GPUModelRunner._update_states


def test_request_states_start_with_the_output_of_a_resumed_request(undo_patches: None) -> None:
    replacements.install()
    (call,) = calls(GPUModelRunner._update_states, "CachedRequestState")
    keywords = {str(keyword.arg): None for keyword in call.keywords}
    assert {"sampling_params", "output_token_ids", "prompt_token_ids"} <= keywords.keys()
    fields: dict[str, Any] = {
        **keywords,
        "req_id": "r",
        "prompt_token_ids": [1, 2],
        "mm_features": [],
        "block_ids": ([],),
        "num_computed_tokens": 0,
        "output_token_ids": [],
    }
    resumed = gpu_model_runner.CachedRequestState(
        **{**fields, "sampling_params": make_resume_params(SamplingParams(), [7, 8])}
    )
    assert [resumed.get_token_id(index) for index in range(resumed.num_tokens)] == [1, 2, 7, 8]
    fresh = gpu_model_runner.CachedRequestState(**{**fields, "sampling_params": SamplingParams()})
    assert (fresh.num_tokens, fresh.output_token_ids) == (2, [])
