"""A replayed request gives the same output as an undisturbed one, for every feature and position."""

import functools
import operator
from typing import Any

import pytest
from vllm.sampling_params import SamplingParams

from bench.lib.request_kinds import responses_match
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.by_version import VLLM
from tests.contract.rank.engine.cut_requests import FEATURES, GREEDY_FEATURES, NAMED, TOKENS
from tests.support import fork_server

pytestmark = [pytest.mark.contract, pytest.mark.slow]

TIMEOUT_S = 280
DERIVED, FRONT_END = "derived from other parameters", "handled by the front end, which keeps the request"
UNTRIED = {
    "_all_stop_token_ids": DERIVED,
    "_bad_words_token_ids": DERIVED,
    "_eos_token_id": DERIVED,
    "_watermarking_skipped": DERIVED,
    "detokenize": FRONT_END,
    "extra_args": "carries the resumed output",
    "output_text_buffer_length": DERIVED,
    "prompt_logprob_start": "prompt logprobs come with the first token",
    "prompt_logprob_token_ids": "prompt logprobs come with the first token",
    "routed_experts_prompt_start": "its flag is refused",
    "skip_clone": FRONT_END,
    "skip_reading_prefix_cache": "a new rank has no cached prefix here",
    "spaces_between_special_tokens": FRONT_END,
    "trace_decode_token_ids": "model runner V2 only",
    "watermarking": "model runner V2 only",
}

if not VLLM.has_runner_v1:
    UNTRIED |= {"_detokenize_logprobs": FRONT_END, "_stop_token_ids_set": DERIVED}


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    scratch = tmp_path_factory.mktemp("cut")
    return fork_server.run_for_json(
        "tests.contract.rank.engine.cut_requests", str(BUNDLED_MODEL), str(scratch), timeout_s=TIMEOUT_S
    )


@pytest.fixture(scope="module")
def drafted(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The results with three draft tokens per step, all accepted because the model is its own draft model."""
    scratch = tmp_path_factory.mktemp("drafted")
    return fork_server.run_for_json(
        "tests.contract.rank.engine.cut_requests", str(BUNDLED_MODEL), str(scratch), "3", timeout_s=TIMEOUT_S
    )


def test_every_sampling_parameter_is_tested_or_exempt() -> None:
    tried = {name for fields in FEATURES.values() for name in fields} | {"max_tokens", "ignore_eos", "output_kind"}
    assert tried - {"prompt"} | UNTRIED.keys() == set(SamplingParams.__struct_fields__)


def test_features_change_the_output(results: dict[str, Any]) -> None:
    texts = {feature: "".join(chunk[0] for chunk in chunks["0"]) for feature, chunks in results["undisturbed"].items()}
    scored = ("logprob_token_ids", "logprobs_flat", "logprobs_of_many")
    like_greedy = {feature for feature, text in texts.items() if text == texts["greedy"]}
    assert like_greedy == {"greedy", "prompt_logprobs", "in_intervals", *scored}
    ends = {feature: chunks["0"][-1][3] for feature, chunks in results["undisturbed"].items()}
    stopped = {feature for feature, reason in ends.items() if reason == "stop"}
    assert stopped == {"end_of_sequence", "min_tokens", "stop", "stop_included", "stop_of_many_bytes", "stop_token_ids"}
    assert len(results["undisturbed"]["n"]) == 3


def test_logprob_token_ids_do_not_affect_other_requests(results):
    named, many = (
        merge_chunks(results["undisturbed"][name])["0"] for name in ("logprob_token_ids", "logprobs_of_many")
    )
    compared = 0
    for token, own, most_likely in zip(named[1], named[2], many[2], strict=True):
        known = {token_id: logprob for token_id, _, logprob in most_likely}
        assert len(known) == 20
        assert {token_id for token_id, *_ in own} == {token, *NAMED}
        both = [(logprob, known[token_id]) for token_id, _, logprob in own if token_id in known and token_id != token]
        assert all(responses_match(*pair) for pair in both)
        compared += len(both)
    assert compared > TOKENS


@pytest.mark.parametrize("feature", FEATURES)
def test_replay_and_abort_do_not_change_the_output(results: dict[str, Any], feature: str) -> None:
    undisturbed = results["undisturbed"][feature]
    moved = {name: output for name, output in results["moved"].items() if name.partition("#")[0] == feature}
    assert len(moved) == TOKENS, "one replay at each position but the last, and one request with all of them"
    assert [name for name, output in moved.items() if not responses_match(output, undisturbed)] == []
    assert responses_match(results["aborted"][feature], undisturbed), "each step ran twice and counted once"


@pytest.mark.parametrize("feature", GREEDY_FEATURES)
def test_speculative_decoding_does_not_change_the_output(
    results: dict[str, Any], drafted: dict[str, Any], feature: str
) -> None:
    """Steps yield up to four tokens, so only the chunking differs."""
    undisturbed = merge_chunks(results["undisturbed"][feature])
    assert len(drafted["undisturbed"][feature]["0"]) <= len(results["undisturbed"][feature]["0"])
    assert responses_match(merge_chunks(drafted["undisturbed"][feature]), undisturbed)
    assert responses_match(merge_chunks(drafted["moved"][f"{feature}#each"]), undisturbed)
    assert responses_match(merge_chunks(drafted["aborted"][feature]), undisturbed)


def merge_chunks(chunks: dict[str, Any]) -> dict[str, Any]:
    """Return each choice's text, token ids, logprobs, finish reason and stop reason."""
    return {choice: [*map(joined, zip(*parts, strict=True))][:3] + parts[-1][3:5] for choice, parts in chunks.items()}


def joined(pieces: tuple[Any, ...]) -> Any:
    return functools.reduce(operator.add, [piece for piece in pieces if piece] or [None])
