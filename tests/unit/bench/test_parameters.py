"""How bench.parameters generates requests and compares responses."""

import json
import re

import pytest

from bench.parameters.benchmark import (
    NO_RESPONSE,
    UNHANDLED_ERROR_MESSAGE,
    ParametersReport,
    ParsedResponse,
    parse_response,
)
from bench.parameters.random_requests import RandomRequest

REQUEST = RandomRequest("/v1/completions", {"prompt": "a"})


def streamed(*chunks):
    body = "".join(f"data: {json.dumps(chunk)}\n\n" for chunk in chunks)
    return parse_response(200, body + "data: [DONE]\n\n", True)


def text_chunk(text):
    return {"id": text, "choices": [{"index": 0, "text": text}]}


def compare(reference, actual):
    report = ParametersReport()
    report.compare(REQUEST, reference, actual)
    return report


def test_chunk_boundaries_are_ignored():
    assert not compare(streamed(*map(text_chunk, ("ab", "c"))), streamed(*map(text_chunk, ("a", "bc")))).failures()


@pytest.mark.parametrize(
    ("actual", "pattern"),
    [
        (streamed(text_chunk("abd")), '/choices/#0/text .*"abc".*"abd"'),
        (streamed(text_chunk("a"), {"error": {"message": "no rank", "code": 503}}), ": no rank$"),
        (ParsedResponse(NO_RESPONSE, error="dropped"), ": dropped$"),
        (parse_response(500, "Internal Server Error", False), "status=500"),
    ],
)
def test_different_response_is_a_failure(actual, pattern):
    assert re.search(pattern, compare(streamed(text_chunk("abc")), actual).failures()[0])


def test_zero_probability_tokens_may_differ():
    def top_logprobs(padding_token):
        return parse_response(200, json.dumps({"top": [{"a": -0.1, padding_token: -9999.0}]}), False)

    assert not compare(top_logprobs("b"), top_logprobs("c")).failures()


def test_request_that_fails_twice_is_only_listed():
    failed = parse_response(500, json.dumps({"error": {"message": "no token", "code": 500}}), False)
    report = compare(failed, failed)
    assert (list(report.failing), report.problems) == (["no token"], [])
    assert re.findall(r"\d+", report.failures()[0]) == ["0", "1"], "a run with no completed request still fails"


def test_failing_request_explains_at_most_two_tracebacks():
    failed = parse_response(500, "Internal Server Error", False)
    report = compare(failed, failed)
    report.statuses[200] = 9
    report.problems += [UNHANDLED_ERROR_MESSAGE] * 2
    assert not report.failures()
    report.problems.append(UNHANDLED_ERROR_MESSAGE)
    assert report.failures()[0] == UNHANDLED_ERROR_MESSAGE
