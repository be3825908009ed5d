"""Whatever a request asks for and wherever it is cut, its client gets what an undisturbed one gets."""

from __future__ import annotations

import functools
import operator
from typing import Any

import pytest
from vllm.sampling_params import SamplingParams

from bench.lib.request_kinds import responses_match
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.by_version import VLLM
from tests.contract.rank.engine.cut_requests import CERTAIN, FEATURES, NAMED, TOKENS
from tests.support import fork_server

pytestmark = pytest.mark.contract

LIMIT_S = 280
UNTRIED = {
    "_all_stop_token_ids": "what vLLM makes of others",
    "_bad_words_token_ids": "what vLLM makes of others",
    "_eos_token_id": "what vLLM makes of others",
    "_watermarking_skipped": "what vLLM makes of others",
    "detokenize": "of the front end, which keeps the request",
    "extra_args": "carries the output",
    "output_text_buffer_length": "what vLLM makes of others",
    "prompt_logprob_start": "scores of the prompt come with the first token",
    "prompt_logprob_token_ids": "scores of the prompt come with the first token",
    "routed_experts_prompt_start": "refused with its flag",
    "skip_clone": "of the front end, which keeps the request",
    "skip_reading_prefix_cache": "no rank has anything of a request that comes to it",
    "spaces_between_special_tokens": "of the front end, which keeps the request",
    "trace_decode_token_ids": "of model runner V2",
    "watermarking": "of model runner V2",
}

if not VLLM.has_runner_v1:
    UNTRIED |= {
        "_detokenize_logprobs": "of the front end, which keeps the request",
        "_stop_token_ids_set": "what vLLM makes of others",
    }


@pytest.fixture(scope="module")
def seen(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    scratch = tmp_path_factory.mktemp("cut")
    return fork_server.run_for_json(
        "tests.contract.rank.engine.cut_requests", str(BUNDLED_MODEL), str(scratch), timeout_s=LIMIT_S
    )


@pytest.fixture(scope="module")
def drafted(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The same with three tokens drafted for each step, all of which are right: the model drafts for itself."""
    scratch = tmp_path_factory.mktemp("drafted")
    return fork_server.run_for_json(
        "tests.contract.rank.engine.cut_requests", str(BUNDLED_MODEL), str(scratch), "3", timeout_s=LIMIT_S
    )


def test_every_parameter_is_tried_or_has_a_reason() -> None:
    tried = {name for fields in FEATURES.values() for name in fields} | {"max_tokens", "ignore_eos", "output_kind"}
    assert tried - {"prompt"} | UNTRIED.keys() == set(SamplingParams.__struct_fields__)


@pytest.mark.slow
@pytest.mark.ci
def test_features_show(seen: dict[str, Any]) -> None:
    texts = {feature: "".join(chunk[0] for chunk in chunks["0"]) for feature, chunks in seen["undisturbed"].items()}
    scored = ("logprob_token_ids", "logprobs_flat", "logprobs_of_many")
    like_greedy = {feature for feature, text in texts.items() if text == texts["greedy"]}
    assert like_greedy == {"greedy", "prompt_logprobs", "in_intervals", *scored}
    ends = {feature: chunks["0"][-1][3] for feature, chunks in seen["undisturbed"].items()}
    stopped = {feature for feature, reason in ends.items() if reason == "stop"}
    assert stopped == {"end_of_sequence", "min_tokens", "stop", "stop_included", "stop_of_many_bytes", "stop_token_ids"}
    assert len(seen["undisturbed"]["n"]) == 3


def test_named_tokens_get_their_logprobs_and_other_requests_keep_theirs(seen):
    named, many = (whole(seen["undisturbed"][name])["0"] for name in ("logprob_token_ids", "logprobs_of_many"))
    compared = 0
    for token, own, most_likely in zip(named[1], named[2], many[2], strict=True):
        known = {one: logprob for one, _, logprob in most_likely}
        assert len(known) == 20
        assert {one for one, *_ in own} == {token, *NAMED}
        both = [(logprob, known[one]) for one, _, logprob in own if one in known and one != token]
        assert all(responses_match(*pair) for pair in both)
        compared += len(both)
    assert compared > TOKENS


@pytest.mark.parametrize("feature", FEATURES)
def test_a_cut_changes_nothing(seen: dict[str, Any], feature: str) -> None:
    undisturbed = seen["undisturbed"][feature]
    moved = {name: got for name, got in seen["moved"].items() if name.partition("#")[0] == feature}
    assert len(moved) == TOKENS, "after each token but the last, and after each"
    assert [name for name, got in moved.items() if not responses_match(got, undisturbed)] == []
    assert responses_match(seen["void"][feature], undisturbed), "each step was computed twice, and counted once"


@pytest.mark.parametrize("feature", CERTAIN)
def test_drafts_change_nothing(seen: dict[str, Any], drafted: dict[str, Any], feature: str) -> None:
    """Steps give up to four tokens then, so that chunks differ, and nothing else does."""
    undisturbed = whole(seen["undisturbed"][feature])
    assert len(drafted["undisturbed"][feature]["0"]) <= len(seen["undisturbed"][feature]["0"])
    assert responses_match(whole(drafted["undisturbed"][feature]), undisturbed)
    assert responses_match(whole(drafted["moved"][f"{feature}#each"]), undisturbed)
    assert responses_match(whole(drafted["void"][feature]), undisturbed)


def whole(chunks: dict[str, Any]) -> dict[str, Any]:
    """Of each choice: text, ids, scores, and how it ended."""
    return {choice: [*map(joined, zip(*parts, strict=True))][:3] + parts[-1][3:5] for choice, parts in chunks.items()}


def joined(pieces: tuple[Any, ...]) -> Any:
    return functools.reduce(operator.add, [piece for piece in pieces if piece] or [None])
