"""Generates random requests, each with a prompt and a few parameters at edge-case values."""

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from bench.lib.multimodal import embeds_part, encode_image, image_part, random_embeddings, text_part, video_part
from bench.lib.request_kinds import (
    CHAT_MESSAGES,
    COUNTING_PROMPT,
    HIGH_ENTROPY_PROMPT,
    NAMED_TOOL_CHOICE,
    RESPONSE_FORMAT,
    TOOL,
)

PromptsByRoute = Mapping[str, Sequence[Mapping[str, Any]]]
"""For each route, alternative sets of the body fields that hold a prompt."""

BLOCK_SIZE = 32
"""The KV cache block size on CPU, or a divisor of it."""
PROMPT_LENGTHS = tuple(blocks * BLOCK_SIZE + offset for blocks in (1, 2, 4) for offset in (-1, 0, 1))

PROMPTS = (
    *(HIGH_ENTROPY_PROMPT, COUNTING_PROMPT, [40], [1], [40, 41] * 16, [[40], [41, 42]]),
    *([40 + index % 50 for index in range(length)] for length in PROMPT_LENGTHS),
)
CONVERSATIONS = (
    CHAT_MESSAGES,
    [{"role": "user", "content": "sort 42 7 93 15 8 61 30"}],
    [*CHAT_MESSAGES, {"role": "assistant", "content": "1 2"}, {"role": "user", "content": HIGH_ENTROPY_PROMPT * 3}],
)
TEXT_PROMPTS: PromptsByRoute = {
    "/v1/completions": [{"prompt": prompt} for prompt in PROMPTS],
    "/v1/chat/completions": [{"messages": messages} for messages in CONVERSATIONS],
    "/v1/responses": [{"input": messages} for messages in CONVERSATIONS],
    "/v1/messages": [{"messages": messages} for messages in CONVERSATIONS],
}


def _user_message(*parts: Mapping[str, Any], field: str = "messages", **fields: Any) -> Mapping[str, Any]:
    return {field: [{"role": "user", "content": list(parts)}], **fields}


def embedding_prompts(hidden_size: int) -> PromptsByRoute:
    """Return prompts with embeddings. Those with the same seed share a prefix, to exercise the prefix cache."""
    single, short, long = (random_embeddings(0, tokens, hidden_size) for tokens in (1, 5, 70))
    other = random_embeddings(1, 70, hidden_size)
    mixed = text_part(HIGH_ENTROPY_PROMPT), embeds_part(short), text_part(COUNTING_PROMPT), embeds_part(long)
    return {
        "/v1/completions": [
            *({"prompt_embeds": random_embeddings(0, length, hidden_size)} for length in PROMPT_LENGTHS),
            *({"prompt_embeds": embeds} for embeds in (single, short, other, [single, other])),
            {"prompt_embeds": short, "prompt": COUNTING_PROMPT},
        ],
        "/v1/chat/completions": [
            *(_user_message(embeds_part(embeds)) for embeds in (single, long, other)),
            _user_message(*mixed),
        ],
    }


def multimodal_prompts() -> PromptsByRoute:
    sizes = ((128, 96), (224, 192), (1, 1), (16, 400))
    images = [image_part(seed, *size) for seed, size in enumerate(sizes)]
    source = {"type": "base64", "media_type": "image/png", "data": encode_image(0, *sizes[0], "png")}
    link = {"type": "input_image", "image_url": images[1]["image_url"]["url"], "detail": "auto"}
    return {
        "/v1/chat/completions": [
            *(_user_message(image, text_part("what is it")) for image in images),
            _user_message(text_part(HIGH_ENTROPY_PROMPT), images[0], text_part("with"), images[1]),
            _user_message(images[0], images[0]),
            _user_message(image_part(9) | {"uuid": "the ninth"}),
            _user_message(images[1], mm_processor_kwargs={"max_pixels": 96 * 96}),
            *(_user_message(video_part(1, frames), text_part("what happens")) for frames in (1, 2, 6)),
        ],
        "/v1/responses": [_user_message(link, field="input")],
        "/v1/messages": [_user_message({"type": "image", "source": source}, text_part("what is it"))],
    }


def merge_prompts(*kinds: PromptsByRoute) -> PromptsByRoute:
    return {route: [prompt for kind in kinds for prompt in kind.get(route, ())] for route in TEXT_PROMPTS}


ParamValues = Mapping[str, Sequence[Any]]

MAX_PARAMETERS = 5
VOCAB_SIZE = 128
LAST_TOKEN_ID = VOCAB_SIZE - 1
TOOL_PARAMETERS = TOOL["function"]["parameters"]  # type: ignore[index]

COMMON_VALUES: ParamValues = {
    "top_p": (1e-9, 0.5, 1),
    "top_k": (0, 1, 5, LAST_TOKEN_ID, VOCAB_SIZE, 2**31, 2**40),
    "cache_salt": ("s" * 43, "t" * 43),
    "kv_transfer_params": ({"do_remote_decode": True},),
    "vllm_xargs": [{name: value} for name in ("kv_transfer_params", "ec_transfer_params") for value in ("x", 0, [1])],
}
OPENAI_VALUES: ParamValues = {
    **COMMON_VALUES,
    "min_p": (0, 0.1, 1),
    "seed": (0, -9, 2**63 - 1, -(2**63)),
    "presence_penalty": (-2, 2),
    "frequency_penalty": (-2, 1),
    "repetition_penalty": (1e-9, 0.5, 2, 1e30),
    "logit_bias": ({"0": 100}, {str(LAST_TOKEN_ID): -100, "40": 5}),
    "stop": ("a", ["8", "zz"], "3 4"),
    "stop_token_ids": ([-1], [VOCAB_SIZE], [2**40], [40], [0, 1, 2], [*range(VOCAB_SIZE)]),
    "include_stop_str_in_output": (True,),
    "skip_special_tokens": (False,),
    "structured_outputs": (
        *({"regex": pattern} for pattern in ("[0-9]{3}", "a?", "([0-9a-f]{3};){9}")),
        *({"choice": ["a", "ab"]}, {"json": {"type": "integer"}}, {"json_object": True}),
    ),
    "priority": (0, -1),
    "session_id": ("one",),
}
COMPLETION_VALUES: ParamValues = {
    **OPENAI_VALUES,
    "n": (2, 3),
    "echo": (True,),
    "prompt_logprobs": (0, 1, 20),
    "logprob_token_ids": ([0], [LAST_TOKEN_ID, LAST_TOKEN_ID], [*range(VOCAB_SIZE)]),
    "allowed_token_ids": ([40], [2], [LAST_TOKEN_ID, 0], [*range(40, 60)]),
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
    "response_format": (RESPONSE_FORMAT,),
}
VALUES_BY_ROUTE: Mapping[str, ParamValues] = {
    "/v1/completions": {**COMPLETION_VALUES, "logprobs": (0, 1, 20)},
    "/v1/chat/completions": {
        **COMPLETION_VALUES,
        "top_logprobs": (0, 1, 20),
        "tool_choice": ("auto", "none", "required", NAMED_TOOL_CHOICE),
        "include_reasoning": (False,),
        "add_generation_prompt": (False,),
    },
    "/v1/responses": {
        **OPENAI_VALUES,
        "top_logprobs": (0, 2),
        "tool_choice": ("auto", "required", {"type": "function", "name": "note"}),
        "max_output_tokens": (1, 2),
        "truncation": ("auto",),
        "instructions": (COUNTING_PROMPT,),
    },
    "/v1/messages": {
        **COMMON_VALUES,
        "stop_sequences": (["a"], ["8", "3 4"]),
        "tool_choice": ({"type": "auto"}, {"type": "any"}, {"type": "tool", "name": "note"}),
        "max_tokens": (1, 2),
        "system": (COUNTING_PROMPT,),
    },
}
ROUTE_WEIGHTS = (4, 3, 1, 1)  # in the order of VALUES_BY_ROUTE

REQUIRED_FIELDS: Mapping[tuple[str, str], Mapping[str, Any]] = {
    ("/v1/completions", "logprob_token_ids"): {"logprobs": 1},
    ("/v1/chat/completions", "logprob_token_ids"): {"logprobs": True},
    ("/v1/chat/completions", "top_logprobs"): {"logprobs": True},
    ("/v1/chat/completions", "tool_choice"): {"tools": [TOOL]},
    ("/v1/responses", "top_logprobs"): {"include": ["message.output_text.logprobs"]},
    ("/v1/responses", "tool_choice"): {"tools": [{"type": "function", "name": "note", "parameters": TOOL_PARAMETERS}]},
    ("/v1/messages", "tool_choice"): {"tools": [{"name": "note", "input_schema": TOOL_PARAMETERS}]},
}
"""Fields without which a parameter is rejected or has no effect."""


@dataclass(frozen=True)
class RandomRequest:
    route: str
    body: Mapping[str, Any]


def sample_request(
    rng: random.Random, models: Sequence[str], tokens: int, greedy: bool, prompts: PromptsByRoute = TEXT_PROMPTS
) -> RandomRequest:
    """Return a request with a reproducible response: it has either a seed or temperature 0."""
    (route,) = rng.choices(tuple(VALUES_BY_ROUTE), ROUTE_WEIGHTS)
    body: dict[str, Any] = {"model": rng.choice(models), "stream": rng.random() < 0.3, "temperature": 0}
    body |= {**rng.choice(prompts[route]), "max_output_tokens" if route == "/v1/responses" else "max_tokens": tokens}
    if "seed" in VALUES_BY_ROUTE[route]:
        body |= {"seed": rng.randrange(100), "ignore_eos": rng.random() < 0.7}
        body["temperature"] = 0 if greedy else rng.choice((0, 0, 1e-7, 1e-4, 0.7, 0.7, 2))
    for name in rng.sample(tuple(VALUES_BY_ROUTE[route]), rng.randint(1, MAX_PARAMETERS)):
        body = {**REQUIRED_FIELDS.get((route, name), {}), **body, name: rng.choice(VALUES_BY_ROUTE[route][name])}
    if body.get("use_beam_search"):  # beam search drops the seed, and its top logprobs include the sampled token
        body["temperature"] = 0
    return RandomRequest(route, body)
