"""The parameters and outputs of a replayed request, whose client must get each part exactly once.

The tables list every field that vLLM has, so a new field fails these tests until its behavior on replay is decided.
"""

import msgspec
import numpy as np
import pytest
import torch
from vllm.sampling_params import SamplingParams
from vllm.v1.engine import EngineCoreEvent, EngineCoreEventType, EngineCoreOutput, FinishReason
from vllm.v1.metrics.stats import PrefillStats
from vllm.v1.outputs import LogprobsLists, LogprobsTensors
from vllm.v1.serial_utils import MsgpackDecoder, MsgpackEncoder

from elastic_daemon.settings.vllm_flags import PARTLY_SUPPORTED_FLAGS, UNSUPPORTED_FLAGS
from elastic_daemon.vllm_compat.by_version import VLLM
from elastic_daemon.vllm_compat.requests.resume_request import RESUME_KEY, make_resume_params, strip_prefill_results
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import has

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]

WITH_THE_FIRST_TOKEN = {"new_prompt_logprobs_tensors", "prompt_token_id_logprobs", "prefill_stats"}
WITH_EACH_TOKEN = {"request_id", "new_token_ids", "new_logprobs", "new_sampling_mask", "num_nans_in_logits", "events"}
WITH_THE_LAST_TOKEN = {
    "finish_reason",
    "kv_transfer_params",
    "mm_cache_miss_hashes",
    "spec_decode_metrics",
    "stop_reason",
    "trace_headers",
}
NEVER = {
    "pooling_output": "runner",
    "ec_transfer_params": "ec_transfer_config",
    "routed_experts": "enable_return_routed_experts",
}
"""Fields of refused features, with the flag that would enable each."""

PROMPT_LOGPROB_PARAMS = {
    "prompt_logprobs",
    "prompt_logprob_token_ids",
    "prompt_logprob_start",
    "skip_reading_prefix_cache",
}
KEPT_ON_RESUME = {
    "_all_stop_token_ids",
    "_bad_words_token_ids",
    "_eos_token_id",
    "_watermarking_skipped",
    "allowed_token_ids",
    "bad_words",
    "extra_args",
    "flat_logprobs",
    "frequency_penalty",
    "ignore_eos",
    "logit_bias",
    "logprob_token_ids",
    "logprobs",
    "max_tokens",
    "min_p",
    "min_tokens",
    "presence_penalty",
    "repetition_detection",
    "repetition_penalty",
    "routed_experts_prompt_start",
    "seed",
    "stop_token_ids",
    "structured_outputs",
    "temperature",
    "thinking_token_budget",
    "top_k",
    "top_p",
    "trace_decode_token_ids",
    "watermarking",
}
FRONT_END_PARAMS = {
    "detokenize",
    "include_stop_str_in_output",
    "n",
    "output_kind",
    "output_text_buffer_length",
    "skip_clone",
    "skip_special_tokens",
    "spaces_between_special_tokens",
    "stop",
    "stream_interval",
}


SINCE_0_35 = {
    "error": "with the last token",
    "watermarking": "with the first token, and the same on all ranks",
    "_detokenize_logprobs": "handled by the front end",
    "_stop_token_ids_set": "kept on resume",
}
"""Fields that vLLM 0.32 lacks."""
SINCE_0_36 = {"aux_objects": "never: aux_output_config"}
GONE_SINCE_0_36 = {"new_logprobs"}  # moved to the step's message


def fields(struct: type[msgspec.Struct], known: set[str]) -> set[str]:
    """Return a struct's fields, adjusted for the differences between vLLM versions that are listed above."""
    new = set() if VLLM.has_runner_v1 else SINCE_0_35.keys() - known
    gone = GONE_SINCE_0_36 & known if has(V0_36) else set()
    return set(struct.__struct_fields__) - new - SINCE_0_36.keys() | gone


def test_every_output_field_is_classified() -> None:
    known = WITH_THE_FIRST_TOKEN | WITH_EACH_TOKEN | WITH_THE_LAST_TOKEN | NEVER.keys()
    assert fields(EngineCoreOutput, known) == known
    refused = {refusal.flag for refusal in UNSUPPORTED_FLAGS} | PARTLY_SUPPORTED_FLAGS.keys()
    assert {flag for flag in NEVER.values() if flag != "runner"} <= refused


def test_results_of_a_second_prefill_are_stripped() -> None:
    zeros = torch.zeros(1, 1)
    events = [EngineCoreEvent(type_, 1.0) for type_ in EngineCoreEventType]
    output = EngineCoreOutput(
        "r",
        [7],
        new_prompt_logprobs_tensors=LogprobsTensors(zeros, zeros, zeros[0]),
        prompt_token_id_logprobs=zeros,
        prefill_stats=PrefillStats(),
        finish_reason=FinishReason.STOP,
        stop_reason=7,
        events=events,
    )
    if not has(V0_36):
        output.new_logprobs = LogprobsLists(np.zeros((1, 1)), np.zeros((1, 1)), np.zeros(1))
    before = {name: getattr(output, name) for name in output.__struct_fields__}
    strip_prefill_results(output)
    changed = {name for name, value in before.items() if getattr(output, name) is not value}
    assert changed == WITH_THE_FIRST_TOKEN | {"events"}
    assert all(getattr(output, name) is None for name in WITH_THE_FIRST_TOKEN)
    assert output.events == events[1:], "with a second QUEUED event, vLLM would compute a negative queue time"


def test_every_sampling_parameter_is_classified() -> None:
    known = PROMPT_LOGPROB_PARAMS | KEPT_ON_RESUME | FRONT_END_PARAMS
    assert fields(SamplingParams, known) == known


@pytest.mark.parametrize("skip_clone", [False, True])
def test_resumed_request_drops_prompt_logprobs(skip_clone: bool) -> None:
    ids = np.zeros((2, 1), dtype=np.int64)
    fields = {"prompt_logprob_token_ids": ids, "prompt_logprob_start": 1, "logprobs": 2, "seed": 5}
    params = SamplingParams(prompt_logprobs=1, skip_clone=skip_clone, extra_args={"a": 1}, **fields)
    resumed = make_resume_params(params, [7])
    decoded = MsgpackDecoder(SamplingParams).decode(MsgpackEncoder().encode(resumed))  # as it reaches another rank
    expected = {**msgspec.structs.asdict(params), "extra_args": {"a": 1, RESUME_KEY: [7]}}
    expected |= dict.fromkeys(PROMPT_LOGPROB_PARAMS, None) | {"skip_reading_prefix_cache": False}
    for result in (resumed, decoded):
        assert msgspec.structs.asdict(result) == expected
    assert (params.prompt_logprobs, params.skip_reading_prefix_cache) == (1, True), "the original may be needed again"


def test_resume_keeps_an_explicit_skip_reading_prefix_cache() -> None:
    for requested in (None, True, False):
        assert make_resume_params(
            SamplingParams(skip_reading_prefix_cache=requested), [7]
        ).skip_reading_prefix_cache is bool(requested)
