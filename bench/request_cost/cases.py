"""Requests whose cost comes from several fields together, or from what a field means, so a search would miss them."""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from bench.request_cost.search import MAX_BODY_BYTES
from elastic_daemon.frontend.requests.admission import count_engine_requests, count_prompts
from elastic_daemon.frontend.requests.cost import (
    MAX_REQUEST_ID_CHARS,
    estimate_all_copies,
    estimate_bytes,
    find_excess_cost,
)

COMPLETIONS, CHAT, BATCH = "/v1/completions", "/v1/chat/completions", "/v1/chat/completions/batch"
RESPONSES = "/v1/responses"
SERVE_FLAGS = ("--enable-auto-tool-choice", "--tool-call-parser", "hermes")
CHOICES, PROMPTS = 4000, 1024
HEADERS = [(b"content-type", b"application/json"), (b"x-padding", b"x" * 256)]
"""The padding stands for the headers that the HTTP client adds."""
MESSAGES = [{"role": "user", "content": "add 1 + 2"}]
SERVED, REFUSED, EITHER = (200,), (400,), (200, 400)


@dataclass(frozen=True)
class Case:
    make_fields: Callable[[int], dict[str, Any]]
    max_size: int = 1
    """The largest argument of `make_fields` that the other limits allow."""
    path: str = COMPLETIONS
    statuses: tuple[int, ...] = SERVED
    list_length: int = 8
    """The sequences in the lists that are made from this case, if it has only one."""

    def make_body(self) -> dict[str, Any]:
        """Return the largest body that the limits on its size and its copies allow."""
        size = self.max_size
        if self.statuses == SERVED and self._is_rejected(size):
            size = bisect_left(range(size), True, key=self._is_rejected) - 1
        return self.make_sized_body(size)

    def make_sized_body(self, size: int) -> dict[str, Any]:
        if self.path == RESPONSES:
            return {"input": "add 1 + 2", "max_output_tokens": 2, **self.make_fields(size)}
        prompt = {"prompt": "add 1 + 2 ="} if self.path == COMPLETIONS else {"messages": MESSAGES}
        return {**prompt, "max_tokens": 2, "ignore_eos": True, **self.make_fields(size)}

    def _is_rejected(self, size: int) -> bool:
        prompts = count_prompts(body := self.make_sized_body(size))
        copies = estimate_all_copies(body, HEADERS, prompts, count_engine_requests(body) // prompts)
        return find_excess_cost(body, HEADERS, copies) is not None or estimate_bytes(body) > MAX_BODY_BYTES


def _list_prompts(case: Case, field: str, size: int) -> dict[str, Any]:
    """Turn the choices of a body into prompts, as far as a list can hold them."""
    body = case.make_sized_body(size)
    choices = body.get("n", case.list_length)
    per_prompt = math.ceil(choices / PROMPTS)
    return {**body, field: [body[field]] * (choices // per_prompt), "n": per_prompt}


def _list_choices(case: Case, field: str, size: int) -> dict[str, Any]:
    """Turn the prompts of a body into choices of the first."""
    body = case.make_sized_body(size)
    if count_prompts(body) == 1:
        return {**body, "n": case.list_length}
    return {**body, field: body[field][0], "n": count_engine_requests(body)}


def _make_lists(case: Case) -> Iterator[tuple[str, Case]]:
    """Yield the case as a list of prompts and as one of choices, unless it is that already."""
    if case.path == RESPONSES:  # it has neither
        return
    body, is_chat = case.make_sized_body(2), case.path != COMPLETIONS
    field = "messages" if is_chat else "prompt"
    if count_prompts(body) == 1 and not (is_chat and body.keys() & {"tools", "stream"}):  # a batch supports neither
        prompts = partial(_list_prompts, case, field)
        yield "prompts", replace(case, make_fields=prompts, path=BATCH if is_chat else COMPLETIONS)
    if "n" not in body:
        choices = partial(_list_choices, case, field)
        yield "choices", replace(case, make_fields=choices, path=CHAT if is_chat else COMPLETIONS)


def _json(schema: Mapping[str, Any]) -> dict[str, Any]:
    return {"structured_outputs": {"json": schema}}


def _object(properties: Mapping[str, Any]) -> dict[str, Any]:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _wide_schema(size: int) -> dict[str, Any]:
    return _json({"type": "object", "properties": {f"p{index}": {"type": "string"} for index in range(size)}})


def _ref_chain(size: int) -> dict[str, Any]:
    links = {f"d{index}": _object({"a": {"$ref": f"#/$defs/d{index + 1}"}}) for index in range(size)}
    return _json({"$defs": {**links, f"d{size}": {"type": "integer"}}, "$ref": "#/$defs/d0"})


def _functions(size: int) -> list[dict[str, Any]]:
    parameters = [_object({f"query{index}": {"type": "string"}, "limit": {"type": "integer"}}) for index in range(size)]
    return [{"name": f"tool_{i}", "description": "Look it up.", "parameters": one} for i, one in enumerate(parameters)]


def _chat_tools(size: int) -> dict[str, Any]:
    return {"tools": [{"type": "function", "function": one} for one in _functions(size)], "tool_choice": "required"}


def _long_prompts(prompts: int, **fields: Any) -> dict[str, Any]:
    texts = [[30 + (index + position) % 40 for position in range(2000)] for index in range(prompts)]
    return {"prompt": texts, "max_tokens": 1, **fields}


def _echo(prompts: int, logprobs: int, **fields: Any) -> dict[str, Any]:
    return _long_prompts(prompts, echo=True, logprobs=logprobs, **fields)


_LIST = {"prompt": ["add 1 + 2 ="] * PROMPTS}
_TOKEN = 40
_TOP_LOGPROBS = {"logprobs": True, "top_logprobs": 20}
_TREE = _object({"name": {"type": "string"}, "children": {"type": "array", "items": {"$ref": "#"}}})

_BASE_CASES: Mapping[str, Case] = {
    # What people really send.
    "tools": Case(_chat_tools, 1000, CHAT, list_length=2),
    "responses-tools": Case(
        lambda size: {"tools": [{"type": "function", **one} for one in _functions(size)]}, 1000, RESPONSES
    ),
    "enum": Case(lambda size: _json({"enum": [f"value {index}" for index in range(size)]}), 10_000),
    "recursive-schema": Case(lambda _: _json(_TREE)),
    "echo": Case(lambda size: _echo(size, 5), 32),
    "echo-streamed": Case(lambda size: _echo(size, 5, stream=True), 32),
    "prompt-logprobs": Case(lambda size: _long_prompts(size, prompt_logprobs=20), 30),
    "echo-tenfold": Case(lambda size: _echo(size, 5), 320, statuses=REFUSED),
    "truncated": Case(lambda size: {"prompt": "add 1 + 2 " * size, "truncate_prompt_tokens": 100}, 500_000),
    "responses-truncated": Case(lambda size: {"input": "add 1 " * size, "truncation": "auto"}, 10_000_000, RESPONSES),
    # Far more than that.
    "ref-chain": Case(_ref_chain, 6000, statuses=EITHER),
    "many-tools": Case(_chat_tools, 4000, CHAT, EITHER),
    "regex": Case(
        lambda size: {"structured_outputs": {"regex": "|".join(f"word{index:06}" for index in range(size))}},
        270_000,
        statuses=EITHER,
    ),
    "ambiguous-grammar": Case(
        lambda size: {"structured_outputs": {"grammar": 'root ::= root root root | "a" | "aa"'}, "max_tokens": size},
        2000,
        statuses=(200, 400, 500),
    ),
    "many-echoes": Case(lambda size: _echo(size, 20), 96, statuses=EITHER),
    "output-logprobs": Case(lambda size: {**_TOP_LOGPROBS, "n": size, "max_tokens": 500}, 64, CHAT, EITHER),
    "most-echoes": Case(lambda size: _echo(size, 20), 30),
    "most-echoes-streamed": Case(lambda size: _echo(size, 20, stream=True), 30),
    "most-output-logprobs": Case(lambda size: {**_TOP_LOGPROBS, "n": size, "max_tokens": 100}, 120, CHAT),
    "most-batch-logprobs": Case(
        lambda size: {**_TOP_LOGPROBS, "messages": [MESSAGES] * size, "max_tokens": 100}, 120, BATCH
    ),
    "streamed-logprobs": Case(lambda size: {**_TOP_LOGPROBS, "n": size, "max_tokens": 400, "stream": True}, 64, CHAT),
    "withheld-logprobs": Case(
        lambda size: {**_TOP_LOGPROBS, "n": size, "max_tokens": 100, "stream": True, "stream_interval": 100}, 120, CHAT
    ),
    "long-choices": Case(lambda size: {"n": size, "max_tokens": 100}, 1024),
    # Copies for each prompt and choice.
    "choices": Case(lambda _: {"n": CHOICES}),
    "rejected-id": Case(lambda _: {"n": 512, "request_id": "r" * 2**20}, statuses=REFUSED),
    "rejected-xargs": Case(lambda _: {"n": 512, "vllm_xargs": {"a": "r" * 2**20}}, statuses=REFUSED),
    "streamed-id": Case(lambda size: {"n": CHOICES, "stream": True, "request_id": "r" * size}, MAX_REQUEST_ID_CHARS),
    "text-choices": Case(lambda size: {"n": CHOICES, "vllm_xargs": {"a": "r" * size}}, 2**18),
    "values-choices": Case(lambda size: {"n": CHOICES, "vllm_xargs": {"a": [1000] * size}}, 2**16),
    "values-few-choices": Case(lambda size: {"n": 32, "vllm_xargs": {"a": [1] * size}}, 250_000),
    "values-prompts": Case(lambda size: {**_LIST, "stop_token_ids": [_TOKEN] * size}, 2**16),
    "bias-prompts": Case(
        lambda size: {**_LIST, "logit_bias": {"0" * (i // 128) + str(i % 128): 1 for i in range(size)}}, 2**12
    ),
    "schema-prompts": Case(lambda size: {**_LIST, **_wide_schema(size)}, 32),
    "bad-words-prompts": Case(lambda size: {**_LIST, "bad_words": ["a" * size]}, 500),
    "unknown-batch": Case(lambda size: {"messages": [MESSAGES] * CHOICES, "new": [{}] * size}, 2**14, BATCH),
    "beams-prompts": Case(
        lambda size: {"prompt": ["add"] * 400, "n": 10, "use_beam_search": True, "session_id": "s" * size}, 2**20
    ),
    "prompt-choices": Case(lambda _: {"n": 2048, "prompt": [_TOKEN] * 2040, "max_tokens": 1}),
    "role-choices": Case(
        lambda size: {"n": 64, "add_generation_prompt": False, "messages": [{"role": "r" * size, "content": "add"}]},
        2**22,
        CHAT,
    ),
    "logprobs-choices": Case(lambda _: {"n": 11, "prompt": [_TOKEN] * 310, "prompt_logprobs": 20}),
}

CASES: Mapping[str, Case] = {
    **_BASE_CASES,
    **{f"{name}:{kind}": one for name, case in _BASE_CASES.items() for kind, one in _make_lists(case)},
}
