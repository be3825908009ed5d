"""Requests that nobody has thought of: a few parameters each, drawn from values at their edges."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bench.chaos_requests import NAMED, SCHEMA, SURE, TOOL
from bench.drawn_prompts import TEXTS, Prompts

Values = Mapping[str, Sequence[Any]]

MOST_PARAMETERS = 5
VOCABULARY = 128
LAST = VOCABULARY - 1
PARAMETERS = TOOL["function"]["parameters"]  # type: ignore[index]

EVERYWHERE: Values = {
    "top_p": (1e-9, 0.5, 1),
    "top_k": (0, 1, 5, LAST, VOCABULARY, 2**31, 2**40),
    "cache_salt": ("s" * 43, "t" * 43),
    "kv_transfer_params": ({"do_remote_decode": True},),
    "vllm_xargs": [{name: one} for name in ("kv_transfer_params", "ec_transfer_params") for one in ("x", 0, [1])],
}
OPENAI: Values = {
    **EVERYWHERE,
    "min_p": (0, 0.1, 1),
    "seed": (0, -9, 2**63 - 1, -(2**63)),
    "presence_penalty": (-2, 2),
    "frequency_penalty": (-2, 1),
    "repetition_penalty": (1e-9, 0.5, 2, 1e30),
    "logit_bias": ({"0": 100}, {str(LAST): -100, "40": 5}),
    "stop": ("a", ["8", "zz"], "3 4"),
    "stop_token_ids": ([-1], [VOCABULARY], [2**40], [40], [0, 1, 2], [*range(VOCABULARY)]),
    "include_stop_str_in_output": (True,),
    "skip_special_tokens": (False,),
    "structured_outputs": (
        *({"regex": one} for one in ("[0-9]{3}", "a?", "([0-9a-f]{3};){9}")),
        *({"choice": ["a", "ab"]}, {"json": {"type": "integer"}}, {"json_object": True}),
    ),
    "priority": (0, -1),
    "session_id": ("one",),
}
CHOICES: Values = {
    **OPENAI,
    "n": (2, 3),
    "echo": (True,),
    "prompt_logprobs": (0, 1, 20),
    "logprob_token_ids": ([0], [LAST, LAST], [*range(VOCABULARY)]),
    "allowed_token_ids": ([40], [2], [LAST, 0], [*range(40, 60)]),
    "bad_words": (["a"], ["ab", "8 9"], ["x" * 40]),
    "min_tokens": (1, 9),
    "max_tokens": (0, 1, 2),
    "truncate_prompt_tokens": (1, 5, -1),
    "return_token_ids": (True,),
    "return_tokens_as_token_ids": (True,),
    "repetition_detection": ({"max_pattern_size": 3, "min_count": 2},),
    "thinking_token_budget": (0, 2, 9),
    "use_beam_search": (True,),
    "stream_interval": (3, 2**40),
    "response_format": (SCHEMA,),
}
VALUES: Mapping[str, Values] = {
    "/v1/completions": {**CHOICES, "logprobs": (0, 1, 20)},
    "/v1/chat/completions": {
        **CHOICES,
        "top_logprobs": (0, 1, 20),
        "tool_choice": ("auto", "none", "required", NAMED),
        "include_reasoning": (False,),
        "add_generation_prompt": (False,),
    },
    "/v1/responses": {
        **OPENAI,
        "top_logprobs": (0, 2),
        "tool_choice": ("auto", "required", {"type": "function", "name": "note"}),
        "max_output_tokens": (1, 2),
        "truncation": ("auto",),
        "instructions": (SURE,),
    },
    "/v1/messages": {
        **EVERYWHERE,
        "stop_sequences": (["a"], ["8", "3 4"]),
        "tool_choice": ({"type": "auto"}, {"type": "any"}, {"type": "tool", "name": "note"}),
        "max_tokens": (1, 2),
        "system": (SURE,),
    },
}
SHARES = (4, 3, 1, 1)
"""Of these routes."""

GOES_WITH: Mapping[tuple[str, str], Mapping[str, Any]] = {
    ("/v1/completions", "logprob_token_ids"): {"logprobs": 1},
    ("/v1/chat/completions", "logprob_token_ids"): {"logprobs": True},
    ("/v1/chat/completions", "top_logprobs"): {"logprobs": True},
    ("/v1/chat/completions", "tool_choice"): {"tools": [TOOL]},
    ("/v1/responses", "top_logprobs"): {"include": ["message.output_text.logprobs"]},
    ("/v1/responses", "tool_choice"): {"tools": [{"type": "function", "name": "note", "parameters": PARAMETERS}]},
    ("/v1/messages", "tool_choice"): {"tools": [{"name": "note", "input_schema": PARAMETERS}]},
}
"""Without which a parameter is refused, or does nothing."""


@dataclass(frozen=True)
class Request:
    route: str
    body: Mapping[str, Any]


def draw(chance: random.Random, models: Sequence[str], tokens: int, greedy: bool, prompts: Prompts = TEXTS) -> Request:
    """One that is to get the same answer each time: it has a seed, or else no temperature."""
    (route,) = chance.choices(tuple(VALUES), SHARES)
    body: dict[str, Any] = {"model": chance.choice(models), "stream": chance.random() < 0.3, "temperature": 0}
    body |= {**chance.choice(prompts[route]), "max_output_tokens" if route == "/v1/responses" else "max_tokens": tokens}
    if "seed" in VALUES[route]:
        body |= {"seed": chance.randrange(100), "ignore_eos": chance.random() < 0.7}
        body["temperature"] = 0 if greedy else chance.choice((0, 0, 1e-7, 1e-4, 0.7, 0.7, 2))
    for name in chance.sample(tuple(VALUES[route]), chance.randint(1, MOST_PARAMETERS)):
        body = {**GOES_WITH.get((route, name), {}), **body, name: chance.choice(VALUES[route][name])}
    if body.get("use_beam_search"):  # it passes no seed on, and shows the token that was drawn among the likeliest
        body["temperature"] = 0
    return Request(route, body)
