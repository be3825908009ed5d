"""A grammar that crashes or stalls its library gets 400 on every route, and harms no process that others need."""

import json

import httpx
import pytest

from bench.request_cost.benchmark import HARMFUL_EVENTS
from elastic_daemon.frontend.middleware.json_body import LARGE_BODY_BYTES
from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.newer_vllm]

LINKS = 6000
CHAIN = {
    "$defs": {
        **{f"d{i}": {"type": "object", "properties": {"a": {"$ref": f"#/$defs/d{i + 1}"}}} for i in range(LINKS)},
        f"d{LINKS}": {"type": "integer"},
    },
    "$ref": "#/$defs/d0",
}
BROKEN = {"$ref": "#/$defs/missing"}
MESSAGES = [{"role": "user", "content": "add 1 + 2"}]
COMPLETION, CHAT = {"prompt": "add 1 + 2 =", "max_tokens": 8}, {"messages": MESSAGES, "max_tokens": 8}


def make_tool(schema):
    return {"type": "function", "function": {"name": "f", "parameters": schema, "strict": True}}


def make_tag(schema):
    return {"type": "structural_tag", "format": {"type": "json_schema", "json_schema": schema}}


def make_format(schema):
    return {"type": "json_schema", "name": "s", "schema": schema}


ROUTES = {
    "completion": lambda schema: ("/v1/completions", {**COMPLETION, "structured_outputs": {"json": schema}}),
    "tag": lambda schema: ("/v1/chat/completions", {**CHAT, "response_format": make_tag(schema)}),
    "tools": lambda schema: ("/v1/chat/completions", {**CHAT, "tools": [make_tool(schema)], "tool_choice": "required"}),
    "responses": lambda schema: ("/v1/responses", {"input": "add", "text": {"format": make_format(schema)}}),
    "messages": lambda schema: (
        "/v1/messages",
        {**CHAT, "model": "tiny-moe", "output_config": {"format": {"type": "json_schema", "schema": schema}}},
    ),
}


@pytest.fixture(scope="module")
def post(tmp_path_factory):
    flags = ("--data-parallel-size", "2", "--enable-auto-tool-choice", "--tool-call-parser", "hermes")
    with Cluster(tmp_path_factory.mktemp("ed") / "run", *flags) as cluster:

        def post(path, content, padding=0):
            body, headers = json.dumps(content) + " " * padding, {"Content-Type": "application/json"}
            response = httpx.post(cluster.url + path, content=body, headers=headers, timeout=300)
            assert not [event for name in HARMFUL_EVENTS for event in cluster.events(name)]
            return response

        yield post


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("schema", [CHAIN, BROKEN], ids=["crashing", "invalid"])
def test_grammar_is_refused_before_a_stream_starts(post, route, schema):
    path, content = ROUTES[route](schema)
    response = post(path, {**content, "stream": True})
    assert response.status_code == 400, response.text
    assert schema is BROKEN or "compiling the grammar" in response.text


def test_batch_is_refused(post):
    content = {"messages": [MESSAGES] * 2, "response_format": make_tag(CHAIN)}
    assert post("/v1/chat/completions/batch", content).status_code == 400


def test_converted_grammar_constrains_all_prompts_and_choices(post):
    content = {**COMPLETION, "prompt": ["add", "add 1"], "n": 2, "structured_outputs": {"choice": ["cab", "bad"]}}
    choices = post("/v1/completions", content).raise_for_status().json()["choices"]
    assert [choice["text"] in ("cab", "bad") for choice in choices] == [True] * 4


def test_tool_parser_that_parses_a_grammar_gives_small_and_large_requests_the_same_output(post):
    tools = {"tools": [make_tool({"type": "object"})], "tool_choice": "auto"}
    content = {**CHAT, **tools, "temperature": 0, "structured_outputs": {"grammar": 'start: "cab" | "bad"'}}
    small, large = (post("/v1/chat/completions", content, padding) for padding in (0, LARGE_BODY_BYTES))
    assert small.raise_for_status().json()["choices"] == large.raise_for_status().json()["choices"]


def test_grammar_that_becomes_slow_fails_only_its_request(post):
    # Its first tokens pass the trial. Then each token can be parsed in ever more ways.
    rules = [f"x{index}" for index in range(16)]
    alternatives = " | ".join(f"{first} {second}" for first in rules for second in rules)
    ambiguous = 'root ::= "b"{40} x0 "c"\n' + "".join(f'{rule} ::= {alternatives} | "a"\n' for rule in rules)
    tokens = post("/tokenize", {"prompt": "ab", "add_special_tokens": False}).json()["tokens"]
    fields = {"max_tokens": 2000, "n": 4, "logit_bias": dict.fromkeys(tokens, 100)}
    response = post("/v1/completions", {**COMPLETION, **fields, "structured_outputs": {"grammar": ambiguous}})
    assert (response.status_code, "ambiguous" in response.text) == (400, True), response.text
    assert post("/v1/completions", {**COMPLETION, "structured_outputs": {"regex": "[0-9]+"}}).status_code == 200
