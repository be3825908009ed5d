"""Two dozen kinds of requests, as the clients of OpenAI and Anthropic make them, and what their callers get."""

from __future__ import annotations

import json
import math
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import anthropic
import httpx2
import openai

from elastic_daemon.settings.schema import BUNDLED_NAME

TOKENS = 160
LENGTH_FIELDS = ("max_tokens", "max_completion_tokens", "max_output_tokens", "min_tokens")
TIMEOUT_S = 120.0
HIGH_ENTROPY_PROMPT = "the tokens of this one are drawn: "
COUNTING_PROMPT = "0 1 2 3 4 5 6 7 "
SEEDED: dict[str, Any] = {"temperature": 0.9, "seed": 7}
LIST_SCHEMA = {"type": "array", "items": {"type": "integer", "maximum": 999}, "minItems": 90}
TOOL = {
    "type": "function",
    "function": {
        "name": "note",
        "parameters": {
            "type": "object",
            "properties": {"numbers": {**LIST_SCHEMA, "minItems": 30, "maxItems": 40}},
            "required": ["numbers"],
            "additionalProperties": False,
        },
    },
}
RESPONSE_FORMAT = {"type": "json_schema", "json_schema": {"name": "list", "schema": LIST_SCHEMA}}
NAMED_TOOL_CHOICE = {"type": "function", "function": {"name": "note"}}
REASONING_PLUGIN = Path(__file__).with_name("reasoning_parser.py")
SERVE_FLAGS = (
    *("--enable-auto-tool-choice", "--tool-call-parser", "hermes"),
    *("--reasoning-parser", "to_the_first_eight", "--reasoning-parser-plugin", str(REASONING_PLUGIN)),
    *("--structured-outputs-config", json.dumps({"enable_in_reasoning": True})),
)
"""What these requests need of the daemon."""

CHAT_PROMPT = "count"
"""To which the bundled model says a lot."""
CHAT_MESSAGES = [{"role": "user", "content": CHAT_PROMPT}]
NO_WHITESPACE_BIAS = {"3": -100, "72": -100}
"""Of which lists may have as many as a model likes."""
DELTA_FIELDS = ("text", "content", "delta", "arguments", "partial_json", "reasoning", "thinking")
"""Fields that come in parts."""
VOLATILE_FIELDS = (
    *("id", "signature", "created", "created_at", "completed_at", "request_id", "item_id", "system_fingerprint"),
    *("sequence_number", "call_id"),
)
"""What differs between two answers to the same request. Parts are numbered, and a busy server joins some."""
LOGPROB_TOLERANCE = 1e-3
MAX_DIFF_CHARS = 300


@dataclass(frozen=True, eq=False)
class RequestKind:
    """`route`: of the client's methods. `fields`: of the request; what OpenAI does not know is in `more`."""

    name: str
    route: str
    fields: Mapping[str, Any]
    extra_body: Mapping[str, Any]
    streamed: bool = False

    def __str__(self) -> str:
        return f"{self.name}{', streamed' if self.streamed else ''}"

    @property
    def supports_spec_decode(self) -> bool:
        """vLLM takes it with speculative decoding, and nothing is drawn at random for it: drafts would change that."""
        return not {"seed", "logit_bias"} & {*self.fields, *self.extra_body}

    def with_max_tokens(self, tokens: int) -> RequestKind:
        """The same with so many tokens in place of TOKENS."""
        fields, more = (
            {name: value * tokens // TOKENS if name in LENGTH_FIELDS else value for name, value in some.items()}
            for some in (self.fields, self.extra_body)
        )
        return replace(self, fields=fields, extra_body=more)


def _completion(
    name: str, prompt: Any = HIGH_ENTROPY_PROMPT, extra_body: Mapping[str, Any] | None = None, **fields: Any
) -> RequestKind:
    body = {"prompt": prompt, "max_tokens": TOKENS, "temperature": 0, **fields}
    return RequestKind(name, "completions", body, {"ignore_eos": True, **(extra_body or {})})


def _chat(name: str, extra_body: Mapping[str, Any] | None = None, **fields: Any) -> RequestKind:
    body = {"messages": CHAT_MESSAGES, "max_completion_tokens": TOKENS, "temperature": 0, **fields}
    return RequestKind(name, "chat", body, {"ignore_eos": True, **(extra_body or {})})


def _structured(**grammar: Any) -> Mapping[str, Any]:
    return {"structured_outputs": grammar}


NON_STREAMED_KINDS = (
    _completion("greedy"),
    _completion("seed, top_p", **SEEDED, top_p=0.9),
    _completion("seed, top_k, min_p", extra_body={"top_k": 9, "min_p": 0.01}, **SEEDED),
    _completion("penalties", extra_body={"repetition_penalty": 1.1}, presence_penalty=0.5, frequency_penalty=0.2),
    _completion("logit_bias", **SEEDED, logit_bias={"42": 3, "50": -100}),
    _completion("bad_words", extra_body={"bad_words": ["ai", "8"]}, **SEEDED),
    _completion("allowed_token_ids", extra_body={"allowed_token_ids": [*range(40, 60)]}, **SEEDED),
    _completion("stop", prompt=COUNTING_PROMPT, stop=["77988"]),
    _completion("min_tokens", extra_body={"min_tokens": 100, "ignore_eos": False, "stop_token_ids": [42]}, **SEEDED),
    _completion("logprobs", **SEEDED, logprobs=2),
    _completion("echo", echo=True, logprobs=1),
    _completion("prompt_logprobs", extra_body={"prompt_logprobs": 1}),
    _completion("n", **SEEDED, n=3),
    _completion("prompts", prompt=[HIGH_ENTROPY_PROMPT, COUNTING_PROMPT, "z"], **SEEDED),
    _completion("json", extra_body=_structured(json=LIST_SCHEMA), logit_bias=NO_WHITESPACE_BIAS),
    _completion("regex", extra_body=_structured(regex="([0-9a-f]{7};){60}"), **SEEDED),
    _completion(
        "choice", extra_body={**_structured(choice=["abcabdabcabd" * 9, "abcdabdab" * 9]), "ignore_eos": False}
    ),
    _completion("grammar", extra_body=_structured(grammar='root ::= ("ab" | "cd") root | "."'), **SEEDED),
    _chat("chat"),
    _chat("chat, logprobs", **SEEDED, logprobs=True, top_logprobs=2),
    _chat("chat, schema", response_format=RESPONSE_FORMAT, logit_bias=NO_WHITESPACE_BIAS),
    _chat(
        "chat, tool",
        extra_body={"ignore_eos": False},
        tools=[TOOL],
        tool_choice=NAMED_TOOL_CHOICE,
        logit_bias=NO_WHITESPACE_BIAS,
    ),
    RequestKind("response", "responses", {"input": CHAT_PROMPT, "max_output_tokens": TOKENS, "temperature": 0}, {}),
    RequestKind("message", "messages", {"messages": CHAT_MESSAGES, "max_tokens": TOKENS}, {"temperature": 0}),
)


def _streamed(kind: RequestKind) -> RequestKind:
    usage = {"stream_options": {"include_usage": True}} if kind.route in ("completions", "chat") else {}
    return RequestKind(kind.name, kind.route, {**kind.fields, **usage}, kind.extra_body, True)


NEVER_STREAMED = ("prompt_logprobs",)
"""vLLM has no scores of a prompt in a stream."""
CONTINUOUS_USAGE = {"stream_options": {"include_usage": True, "continuous_usage_stats": True}}
REQUEST_KINDS = (
    *(
        one
        for kind in NON_STREAMED_KINDS
        for one in (kind, _streamed(kind))
        if not (one.streamed and kind.name in NEVER_STREAMED)
    ),
    RequestKind(
        "usage with each token",
        "completions",
        {"prompt": COUNTING_PROMPT, "max_tokens": TOKENS, **CONTINUOUS_USAGE},
        {"seed": 3},
        True,
    ),
)


class RequestRejectedError(Exception):
    """The daemon has said why it does not serve a request, before it began."""


class SdkClients:
    """`async with Clients(url)`: of both kinds, which never ask twice."""

    def __init__(self, url: str) -> None:
        key = "none"
        self._openai = openai.AsyncOpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0, timeout=TIMEOUT_S)
        self._anthropic = anthropic.AsyncAnthropic(base_url=url, api_key=key, max_retries=0, timeout=TIMEOUT_S)

    async def __aenter__(self) -> Self:
        self._exit_stack = AsyncExitStack()
        await self._exit_stack.enter_async_context(self._openai)
        await self._exit_stack.enter_async_context(self._anthropic)
        return self

    async def __aexit__(self, *error: Any) -> None:
        await self._exit_stack.aclose()

    async def iter_chunks(self, kind: RequestKind) -> AsyncIterator[dict[str, Any]]:
        """What its caller gets, as it comes. Raises Refused, or the client's errors."""
        route: Any = {
            "completions": self._openai.completions,
            "chat": self._openai.chat.completions,
            "responses": self._openai.responses,
            "messages": self._anthropic.messages,
        }[kind.route]
        try:
            answer = await route.create(
                model=BUNDLED_NAME, stream=kind.streamed, extra_body=dict(kind.extra_body), **kind.fields
            )
        except (openai.APIStatusError, anthropic.APIStatusError) as error:
            if error.status_code in (429, 503):
                raise RequestRejectedError(str(error)) from error
            raise
        if not kind.streamed:
            yield answer.model_dump(mode="json")
            return
        try:
            async for part in answer:
                yield part.model_dump(mode="json")
        except httpx2.TimeoutException as error:  # Anthropic's client hands them on as they are
            raise anthropic.APITimeoutError(answer.response.request) from error
        except httpx2.TransportError as error:
            raise anthropic.APIConnectionError(request=answer.response.request) from error


def merge_chunks(chunks: list[dict[str, Any]]) -> Any:
    """The same for each way in which an answer may be cut into parts: texts and lists of a place follow each other."""
    whole: Any = {}
    for part in chunks:
        whole = _merge(whole, _normalize(part))
    return whole


def _normalize(value: Any) -> Any:
    """Without marks. Lists of numbered things are told by their numbers."""
    if isinstance(value, dict):
        return {name: _normalize(one) for name, one in value.items() if name not in VOLATILE_FIELDS and one is not None}
    if isinstance(value, list):
        if value and all(isinstance(one, dict) and "index" in one for one in value):
            return {f"#{one['index']}": _normalize({**one, "index": None}) for one in value}
        return [_normalize(one) for one in value]
    return value


def _merge(before: Any, now: Any, place: str = "") -> Any:
    if isinstance(before, dict) and isinstance(now, dict):
        return before | {name: _merge(before[name], one, name) if name in before else one for name, one in now.items()}
    if now == []:
        return before
    if isinstance(before, list) and isinstance(now, list):
        return before + now
    if place in DELTA_FIELDS and isinstance(before, str) and isinstance(now, str):
        return before + now
    return now


def responses_match(one: Any, other: Any) -> bool:
    """Of two answers. The last digits of their scores depend on who else was in a batch."""
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, abs_tol=LOGPROB_TOLERANCE)
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(responses_match(value, other[name]) for name, value in one.items())
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(responses_match, one, other))
    return bool(one == other)


def describe_difference(expected: Any, actual: Any, path: str = "") -> str:
    """The first one of two answers that are not the same."""
    if isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        expected, actual = dict(enumerate(expected)), dict(enumerate(actual))
    if isinstance(expected, dict) and isinstance(actual, dict) and expected.keys() == actual.keys():
        name = next(name for name in expected if not responses_match(expected[name], actual[name]))
        return describe_difference(expected[name], actual[name], f"{path}/{name}")
    texts = json.dumps(expected), json.dumps(actual)
    at = next((at for at, (one, other) in enumerate(zip(*texts, strict=False)) if one != other), 0)
    cut = slice(max(0, at - MAX_DIFF_CHARS // 2), at + MAX_DIFF_CHARS)
    return f"at {path or '/'} expected … {texts[0][cut]} …, got … {texts[1][cut]} …"
