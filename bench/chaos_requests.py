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

from elastic_daemon.settings.settings import BUNDLED_NAME

TOKENS = 160
LENGTHS = ("max_tokens", "max_completion_tokens", "max_output_tokens", "min_tokens")
TIMEOUT_S = 120.0
UNSURE = "the tokens of this one are drawn: "
SURE = "0 1 2 3 4 5 6 7 "
DRAWN: dict[str, Any] = {"temperature": 0.9, "seed": 7}
LIST = {"type": "array", "items": {"type": "integer", "maximum": 999}, "minItems": 90}
TOOL = {
    "type": "function",
    "function": {
        "name": "note",
        "parameters": {
            "type": "object",
            "properties": {"numbers": {**LIST, "minItems": 30, "maxItems": 40}},
            "required": ["numbers"],
            "additionalProperties": False,
        },
    },
}
SCHEMA = {"type": "json_schema", "json_schema": {"name": "list", "schema": LIST}}
NAMED = {"type": "function", "function": {"name": "note"}}
REASONING = Path(__file__).with_name("chaos_reasoning.py")
SERVE_FLAGS = (
    *("--enable-auto-tool-choice", "--tool-call-parser", "hermes"),
    *("--reasoning-parser", "to_the_first_eight", "--reasoning-parser-plugin", str(REASONING)),
    *("--structured-outputs-config", json.dumps({"enable_in_reasoning": True})),
)
"""What these requests need of the daemon."""

TALK = "count"
"""To which the bundled model says a lot."""
CHAT = [{"role": "user", "content": TALK}]
NO_SPACE = {"3": -100, "72": -100}
"""Of which lists may have as many as a model likes."""
TEXTS = ("text", "content", "delta", "arguments", "partial_json", "reasoning", "thinking")
"""Fields that come in parts."""
MARKS = (
    *("id", "signature", "created", "created_at", "completed_at", "request_id", "item_id", "system_fingerprint"),
    *("sequence_number", "call_id"),
)
"""What differs between two answers to the same request. Parts are numbered, and a busy server joins some."""
SCORES_DIFFER = 1e-3
SHOWN = 300


@dataclass(frozen=True, eq=False)
class Kind:
    """`route`: of the client's methods. `fields`: of the request; what OpenAI does not know is in `more`."""

    name: str
    route: str
    fields: Mapping[str, Any]
    more: Mapping[str, Any]
    streamed: bool = False

    def __str__(self) -> str:
        return f"{self.name}{', streamed' if self.streamed else ''}"

    @property
    def suits_drafts(self) -> bool:
        """vLLM takes it with speculative decoding, and nothing is drawn at random for it: drafts would change that."""
        return not {"seed", "logit_bias"} & {*self.fields, *self.more}

    def cut_to(self, tokens: int) -> Kind:
        """The same with so many tokens in place of TOKENS."""
        fields, more = (
            {name: value * tokens // TOKENS if name in LENGTHS else value for name, value in some.items()}
            for some in (self.fields, self.more)
        )
        return replace(self, fields=fields, more=more)


def _completion(name: str, prompt: Any = UNSURE, more: Mapping[str, Any] | None = None, **fields: Any) -> Kind:
    body = {"prompt": prompt, "max_tokens": TOKENS, "temperature": 0, **fields}
    return Kind(name, "completions", body, {"ignore_eos": True, **(more or {})})


def _chat(name: str, more: Mapping[str, Any] | None = None, **fields: Any) -> Kind:
    body = {"messages": CHAT, "max_completion_tokens": TOKENS, "temperature": 0, **fields}
    return Kind(name, "chat", body, {"ignore_eos": True, **(more or {})})


def _bound(**grammar: Any) -> Mapping[str, Any]:
    return {"structured_outputs": grammar}


WHOLE = (
    _completion("greedy"),
    _completion("seed, top_p", **DRAWN, top_p=0.9),
    _completion("seed, top_k, min_p", more={"top_k": 9, "min_p": 0.01}, **DRAWN),
    _completion("penalties", more={"repetition_penalty": 1.1}, presence_penalty=0.5, frequency_penalty=0.2),
    _completion("logit_bias", **DRAWN, logit_bias={"42": 3, "50": -100}),
    _completion("bad_words", more={"bad_words": ["ai", "8"]}, **DRAWN),
    _completion("allowed_token_ids", more={"allowed_token_ids": [*range(40, 60)]}, **DRAWN),
    _completion("stop", prompt=SURE, stop=["77988"]),
    _completion("min_tokens", more={"min_tokens": 100, "ignore_eos": False, "stop_token_ids": [42]}, **DRAWN),
    _completion("logprobs", **DRAWN, logprobs=2),
    _completion("echo", echo=True, logprobs=1),
    _completion("prompt_logprobs", more={"prompt_logprobs": 1}),
    _completion("n", **DRAWN, n=3),
    _completion("prompts", prompt=[UNSURE, SURE, "z"], **DRAWN),
    _completion("json", more=_bound(json=LIST), logit_bias=NO_SPACE),
    _completion("regex", more=_bound(regex="([0-9a-f]{7};){60}"), **DRAWN),
    _completion("choice", more={**_bound(choice=["abcabdabcabd" * 9, "abcdabdab" * 9]), "ignore_eos": False}),
    _completion("grammar", more=_bound(grammar='root ::= ("ab" | "cd") root | "."'), **DRAWN),
    _chat("chat"),
    _chat("chat, logprobs", **DRAWN, logprobs=True, top_logprobs=2),
    _chat("chat, schema", response_format=SCHEMA, logit_bias=NO_SPACE),
    _chat("chat, tool", more={"ignore_eos": False}, tools=[TOOL], tool_choice=NAMED, logit_bias=NO_SPACE),
    Kind("response", "responses", {"input": TALK, "max_output_tokens": TOKENS, "temperature": 0}, {}),
    Kind("message", "messages", {"messages": CHAT, "max_tokens": TOKENS}, {"temperature": 0}),
)


def _streamed(kind: Kind) -> Kind:
    usage = {"stream_options": {"include_usage": True}} if kind.route in ("completions", "chat") else {}
    return Kind(kind.name, kind.route, {**kind.fields, **usage}, kind.more, True)


WHOLE_ONLY = ("prompt_logprobs",)
"""vLLM has no scores of a prompt in a stream."""
USAGE = {"stream_options": {"include_usage": True, "continuous_usage_stats": True}}
KINDS = (
    *(one for kind in WHOLE for one in (kind, _streamed(kind)) if not (one.streamed and kind.name in WHOLE_ONLY)),
    Kind("usage with each token", "completions", {"prompt": SURE, "max_tokens": TOKENS, **USAGE}, {"seed": 3}, True),
)


class Refused(Exception):
    """The daemon has said why it does not serve a request, before it began."""


class Clients:
    """`async with Clients(url)`: of both kinds, which never ask twice."""

    def __init__(self, url: str) -> None:
        key = "none"
        self._openai = openai.AsyncOpenAI(base_url=f"{url}/v1", api_key=key, max_retries=0, timeout=TIMEOUT_S)
        self._anthropic = anthropic.AsyncAnthropic(base_url=url, api_key=key, max_retries=0, timeout=TIMEOUT_S)

    async def __aenter__(self) -> Self:
        self._open = AsyncExitStack()
        await self._open.enter_async_context(self._openai)
        await self._open.enter_async_context(self._anthropic)
        return self

    async def __aexit__(self, *error: Any) -> None:
        await self._open.aclose()

    async def parts(self, kind: Kind) -> AsyncIterator[dict[str, Any]]:
        """What its caller gets, as it comes. Raises Refused, or the client's errors."""
        route: Any = {
            "completions": self._openai.completions,
            "chat": self._openai.chat.completions,
            "responses": self._openai.responses,
            "messages": self._anthropic.messages,
        }[kind.route]
        try:
            answer = await route.create(
                model=BUNDLED_NAME, stream=kind.streamed, extra_body=dict(kind.more), **kind.fields
            )
        except (openai.APIStatusError, anthropic.APIStatusError) as error:
            if error.status_code in (429, 503):
                raise Refused(str(error)) from error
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


def merged(parts: list[dict[str, Any]]) -> Any:
    """The same for each way in which an answer may be cut into parts: texts and lists of a place follow each other."""
    whole: Any = {}
    for part in parts:
        whole = _joined(whole, _plain(part))
    return whole


def _plain(value: Any) -> Any:
    """Without marks. Lists of numbered things are told by their numbers."""
    if isinstance(value, dict):
        return {name: _plain(one) for name, one in value.items() if name not in MARKS and one is not None}
    if isinstance(value, list):
        if value and all(isinstance(one, dict) and "index" in one for one in value):
            return {f"#{one['index']}": _plain({**one, "index": None}) for one in value}
        return [_plain(one) for one in value]
    return value


def _joined(before: Any, now: Any, place: str = "") -> Any:
    if isinstance(before, dict) and isinstance(now, dict):
        return before | {name: _joined(before[name], one, name) if name in before else one for name, one in now.items()}
    if now == []:
        return before
    if isinstance(before, list) and isinstance(now, list):
        return before + now
    if place in TEXTS and isinstance(before, str) and isinstance(now, str):
        return before + now
    return now


def same(one: Any, other: Any) -> bool:
    """Of two answers. The last digits of their scores depend on who else was in a batch."""
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, abs_tol=SCORES_DIFFER)
    if isinstance(one, dict) and isinstance(other, dict):
        return one.keys() == other.keys() and all(same(value, other[name]) for name, value in one.items())
    if isinstance(one, list) and isinstance(other, list):
        return len(one) == len(other) and all(map(same, one, other))
    return bool(one == other)


def difference(expected: Any, answer: Any, place: str = "") -> str:
    """The first one of two answers that are not the same."""
    if isinstance(expected, list) and isinstance(answer, list) and len(expected) == len(answer):
        expected, answer = dict(enumerate(expected)), dict(enumerate(answer))
    if isinstance(expected, dict) and isinstance(answer, dict) and expected.keys() == answer.keys():
        name = next(name for name in expected if not same(expected[name], answer[name]))
        return difference(expected[name], answer[name], f"{place}/{name}")
    texts = json.dumps(expected), json.dumps(answer)
    at = next((at for at, (one, other) in enumerate(zip(*texts, strict=False)) if one != other), 0)
    cut = slice(max(0, at - SHOWN // 2), at + SHOWN)
    return f"at {place or '/'} expected … {texts[0][cut]} …, got … {texts[1][cut]} …"
