"""What `bench.parameters` takes for the same answer, and for a wrong one."""

import json
import random

import pytest

from bench.parameters.benchmark import (
    NO_RESPONSE,
    UNHANDLED_ERROR_MESSAGE,
    ParametersReport,
    ParsedResponse,
    parse_response,
)
from bench.parameters.random_requests import VALUES_BY_ROUTE, RandomRequest, sample_request

ASKED = RandomRequest("/v1/completions", {"prompt": "a"})


def streamed(*parts):
    return parse_response(200, "".join(f"data: {json.dumps(part)}\n\n" for part in parts) + "data: [DONE]\n\n", True)


def text(words):
    return {"id": words, "choices": [{"index": 0, "text": words}]}


def judged(*answers):
    findings = ParametersReport()
    findings.compare(ASKED, *answers)
    return findings


def test_a_stream_may_be_cut_into_other_parts():
    assert not judged(streamed(text("ab"), text("c")), streamed(text("a"), text("bc"))).failures()


@pytest.mark.parametrize(
    ("disturbed", "said"),
    [
        (streamed(text("abd")), 'at /choices/#0/text expected … "abc" …, got … "abd"'),
        (streamed(text("a"), {"error": {"message": "no rank", "code": 503}}), "not served: no rank"),
        (ParsedResponse(NO_RESPONSE, error="cut"), "not served: cut"),
        (parse_response(500, "Internal Server Error", False), "status=500"),
    ],
)
def test_another_answer_is_a_problem(disturbed, said):
    assert said in judged(streamed(text("abc")), disturbed).failures()[0]


def test_tokens_that_cannot_come_may_differ():
    def likeliest(other):
        return parse_response(200, json.dumps({"top": [{"a": -0.1, other: -9999.0}]}), False)

    assert not judged(likeliest("b"), likeliest("c")).failures()


def test_what_fails_both_times_is_listed():
    failed = parse_response(500, json.dumps({"error": {"message": "no token", "code": 500}}), False)
    findings = judged(failed, failed)
    assert (list(findings.failing), findings.problems) == (["no token"], [])
    assert findings.failures()[0].startswith("too little was tried")


def test_a_request_that_fails_explains_two_tracebacks_at_most():
    failed = parse_response(500, "Internal Server Error", False)
    findings = judged(failed, failed)
    findings.statuses[200] = 9
    findings.problems += [UNHANDLED_ERROR_MESSAGE] * 2
    assert not findings.failures()
    findings.problems.append(UNHANDLED_ERROR_MESSAGE)
    assert findings.failures()[0] == UNHANDLED_ERROR_MESSAGE


def test_every_parameter_is_drawn_and_no_request_is_left_to_chance():
    chance = random.Random(0)
    requests = [sample_request(chance, ["model"], 8, greedy=False) for _ in range(3000)]
    for route, values in VALUES_BY_ROUTE.items():
        assert {name for one in requests if one.route == route for name in one.body} >= values.keys()
    assert all(one.body["temperature"] == 0 or one.body["seed"] != -1 for one in requests)  # vLLM takes -1 for none
