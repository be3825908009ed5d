"""About two dozen kinds of requests for the OpenAI and Anthropic SDKs, and the comparison of their responses."""

from __future__ import annotations

import json
import math
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import reduce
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
LONG_PROMPT = "".join(f"{number} " for number in range(100, 300))
"""800 tokens, which is several blocks more than the KV pool's minimum."""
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
"""The daemon flags that these requests need."""

CHAT_PROMPT = "count"
"""The bundled model gives a long response to this prompt."""
CHAT_MESSAGES = [{"role": "user", "content": CHAT_PROMPT}]
NO_WHITESPACE_BIAS = {"3": -100, "72": -100}
"""Bans the whitespace tokens, of which a JSON grammar allows any number."""
DELTA_FIELDS = ("text", "content", "delta", "arguments", "partial_json", "reasoning", "thinking")
"""String fields that are concatenated across chunks."""
VOLATILE_FIELDS = (
    *("id", "signature", "created", "created_at", "completed_at", "request_id", "item_id", "system_fingerprint"),
    *("sequence_number", "call_id"),
)
"""Fields that differ between responses to the same request. Sequence numbers do because a busy server merges chunks."""
LOGPROB_TOLERANCE = 1e-3
MAX_DIFF_CHARS = 300


@dataclass(frozen=True, eq=False)
class RequestKind:
    name: str
    route: str  # a key of the table in `SdkClients.iter_chunks`
    fields: Mapping[str, Any]
    extra_body: Mapping[str, Any]  # vLLM's extensions, which the SDK does not know
    streamed: bool = False
    adapter: str | None = None

    def __str__(self) -> str:
        return ", ".join(filter(None, (self.name, self.adapter, "streamed" if self.streamed else None)))

    @property
    def supports_spec_decode(self) -> bool:
        """False for requests that vLLM rejects with speculative decoding, or whose seeded output it would change."""
        return not {"seed", "logit_bias"} & {*self.fields, *self.extra_body}

    @property
    def is_long(self) -> bool:
        return self.fields.get("prompt") == LONG_PROMPT

    def with_max_tokens(self, tokens: int) -> RequestKind:
        """Return a copy whose length limits are scaled by `tokens / TOKENS`."""

        def scale(fields: Mapping[str, Any]) -> dict[str, Any]:
            return {name: n * tokens // TOKENS if name in LENGTH_FIELDS else n for name, n in fields.items()}

        return replace(self, fields=scale(self.fields), extra_body=scale(self.extra_body))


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


def _variants(kind: RequestKind) -> tuple[RequestKind, ...]:
    """Return the request without and with streaming."""
    if kind.name == "prompt_logprobs":  # vLLM does not stream them
        return (kind,)
    usage = {"stream_options": {"include_usage": True}} if kind.route in ("completions", "chat") else {}
    return kind, replace(kind, fields={**kind.fields, **usage}, streamed=True)


CONTINUOUS_USAGE = {"stream_options": {"include_usage": True, "continuous_usage_stats": True}}
CONTINUOUS_USAGE_FIELDS = {"prompt": COUNTING_PROMPT, "max_tokens": TOKENS, **CONTINUOUS_USAGE}
REQUEST_KINDS = (
    *(variant for kind in NON_STREAMED_KINDS for variant in _variants(kind)),
    RequestKind("usage with each token", "completions", CONTINUOUS_USAGE_FIELDS, {"seed": 3}, streamed=True),
)
LONG_KINDS = _variants(_completion("long prompt", LONG_PROMPT, logprobs=1))
"""Requests that use the KV pool. Their logprobs reveal a wrong block even if it changes no token."""


class RequestRejectedError(Exception):
    """The daemon rejected a request with status 429 or 503."""


class SdkClients:
    """An async context with an OpenAI and an Anthropic client, both without retries."""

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
        """Yield the chunks of the response. Raise RequestRejectedError or one of the SDK's errors."""
        route: Any = {
            "completions": self._openai.completions,
            "chat": self._openai.chat.completions,
            "responses": self._openai.responses,
            "messages": self._anthropic.messages,
        }[kind.route]
        try:
            response = await route.create(
                model=kind.adapter or BUNDLED_NAME,
                stream=kind.streamed,
                extra_body=dict(kind.extra_body),
                **kind.fields,
            )
        except (openai.APIStatusError, anthropic.APIStatusError) as error:
            if error.status_code in (429, 503):
                raise RequestRejectedError(str(error)) from error
            raise
        if not kind.streamed:
            yield response.model_dump(mode="json")
            return
        try:
            async for chunk in response:
                yield chunk.model_dump(mode="json")
        except httpx2.TimeoutException as error:  # the Anthropic SDK does not wrap errors during a stream
            raise anthropic.APITimeoutError(response.response.request) from error
        except httpx2.TransportError as error:
            raise anthropic.APIConnectionError(request=response.response.request) from error


def merge_chunks(chunks: list[dict[str, Any]]) -> Any:
    """Merge chunks into one value that does not depend on how the server split the response."""
    return reduce(_merge, map(_normalize, chunks), dict[str, Any]())


def _normalize(value: Any) -> Any:
    """Drop volatile and null fields, and turn lists of objects with an `index` into dicts keyed by it."""
    if isinstance(value, dict):
        return {key: _normalize(item) for key, item in value.items() if key not in VOLATILE_FIELDS and item is not None}
    if isinstance(value, list):
        if value and all(isinstance(item, dict) and "index" in item for item in value):
            return {f"#{item['index']}": _normalize({**item, "index": None}) for item in value}
        return [_normalize(item) for item in value]
    return value


def _merge(old: Any, new: Any, field: str = "") -> Any:
    if isinstance(old, dict) and isinstance(new, dict):
        return old | {key: _merge(old[key], item, key) if key in old else item for key, item in new.items()}
    if new == []:
        return old
    if isinstance(old, list) and isinstance(new, list):
        return old + new
    if field in DELTA_FIELDS and isinstance(old, str) and isinstance(new, str):
        return old + new
    return new


def responses_match(left: Any, right: Any) -> bool:
    """Compare two responses, with a tolerance for logprobs, whose last digits depend on the batch."""
    if isinstance(left, float) and isinstance(right, float):
        return math.isclose(left, right, abs_tol=LOGPROB_TOLERANCE)
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(responses_match(item, right[key]) for key, item in left.items())
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(responses_match, left, right))
    return bool(left == right)


def describe_difference(expected: Any, actual: Any, path: str = "") -> str:
    """Describe the first difference between two responses that do not match."""
    if isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        expected, actual = dict(enumerate(expected)), dict(enumerate(actual))
    if isinstance(expected, dict) and isinstance(actual, dict) and expected.keys() == actual.keys():
        key = next(key for key in expected if not responses_match(expected[key], actual[key]))
        return describe_difference(expected[key], actual[key], f"{path}/{key}")
    texts = json.dumps(expected), json.dumps(actual)
    offset = next((index for index, (a, b) in enumerate(zip(*texts, strict=False)) if a != b), 0)
    excerpt = slice(max(0, offset - MAX_DIFF_CHARS // 2), offset + MAX_DIFF_CHARS)
    return f"at {path or '/'} expected … {texts[0][excerpt]} …, got … {texts[1][excerpt]} …"
