"""The requests of each interface, small and large. Their text is drawn from a seed, so no run repeats another."""

import string
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from bench.lib.multimodal import image_part

Body = dict[str, Any]

ADAPTER_NAME = "adapter"
SERVE_FLAGS = ("--enable-auto-tool-choice", "--tool-call-parser", "hermes")


@dataclass(frozen=True)
class Workload:
    """A round has `requests`, of which `clients` are in flight at a time. Without `make_body` they are GETs."""

    name: str
    path: str
    make_body: Callable[[Random], Body] | None
    requests: int = 4
    clients: int = 1


def _text(rng: Random, chars: int) -> str:
    return "".join(rng.choices(string.ascii_lowercase + string.digits + " " * 7, k=chars))


def _sampling(tokens: int) -> Body:
    return {"max_tokens": tokens, "temperature": 0, "ignore_eos": True}


def _completion(chars: int, tokens: int, rng: Random, **fields: Any) -> Body:
    return {"prompt": _text(rng, chars), **_sampling(tokens), **fields}


def _prompt_list(prompts: int, rng: Random) -> Body:
    return {"prompt": [_text(rng, 24) for _ in range(prompts)], **_sampling(4)}


def _history(turns: int, rng: Random) -> list[Body]:
    return [{"role": ("user", "assistant")[turn % 2], "content": _text(rng, 12)} for turn in range(turns)]


def _chat(turns: int, tokens: int, rng: Random, **fields: Any) -> Body:
    return {"messages": _history(turns, rng), **_sampling(tokens), **fields}


def _response(turns: int, rng: Random, **fields: Any) -> Body:
    return {"input": _history(turns, rng), "max_output_tokens": 16, "temperature": 0, "ignore_eos": True, **fields}


def _message(turns: int, rng: Random, **fields: Any) -> Body:
    return {"messages": _history(turns, rng), "max_tokens": 16, "temperature": 0, **fields}


def _schema(fields: int, rng: Random) -> Body:
    properties = {"".join(rng.choices(string.ascii_lowercase, k=6)): {"type": "integer"} for _ in range(fields)}
    return {"type": "object", "properties": properties, "required": list(properties), "additionalProperties": False}


def _structured(fields: int, rng: Random, seed: int | None = None) -> Body:
    """With a `seed`, all requests have the same schema, as an application's do."""
    schema = _schema(fields, rng if seed is None else Random(seed))
    return _chat(1, 16, rng, response_format={"type": "json_schema", "json_schema": {"name": "a", "schema": schema}})


def _tools(count: int, choice: str, rng: Random) -> Body:
    functions = [{"name": f"tool_{number}", "parameters": _schema(2, Random(number))} for number in range(count)]
    tools = [{"type": "function", "function": function} for function in functions]
    return _chat(1, 16, rng, tools=tools, tool_choice=choice, stream=True)


def _image(side: int, rng: Random) -> Body:
    content = [image_part(rng.getrandbits(32), side, side), {"type": "text", "text": _text(rng, 12)}]
    return {"messages": [{"role": "user", "content": content}], **_sampling(8)}


def _tokenize(chars: int, rng: Random) -> Body:
    return {"prompt": _text(rng, chars)}


def _tokenize_chat(turns: int, rng: Random) -> Body:
    return {"messages": _history(turns, rng)}


def _detokenize(tokens: int, rng: Random) -> Body:
    return {"tokens": rng.choices(range(32, 128), k=tokens)}


def list_workloads(*, with_adapter: bool, with_images: bool) -> Iterator[Workload]:
    """Prompts fit into 2,048 tokens even with one token per character."""
    complete, chat = partial(Workload, path="/v1/completions"), partial(Workload, path="/v1/chat/completions")
    yield complete("completion, 1 token", make_body=partial(_completion, 24, 1), requests=12)
    yield complete("completion", make_body=partial(_completion, 24, 16))
    yield complete("completion, streamed", make_body=partial(_completion, 24, 16, stream=True))
    yield complete("completion, 32 clients", make_body=partial(_completion, 24, 8), requests=64, clients=32)
    yield complete("completion, long prompt", make_body=partial(_completion, 1800, 4), requests=2)
    yield complete("logprobs", make_body=partial(_completion, 24, 16, logprobs=5))
    yield complete("echo with logprobs", make_body=partial(_completion, 600, 1, logprobs=5, echo=True), requests=2)
    yield complete("n = 4", make_body=partial(_completion, 24, 8, n=4, temperature=1))
    yield complete("n = 64", make_body=partial(_completion, 24, 8, n=64, temperature=1), requests=2)
    yield complete("4 prompts", make_body=partial(_prompt_list, 4))
    yield complete("128 prompts", make_body=partial(_prompt_list, 128), requests=1)
    yield chat("chat", make_body=partial(_chat, 1, 16))
    yield chat("chat, 32 streams", make_body=partial(_chat, 3, 16, stream=True), requests=32, clients=32)
    yield chat("chat, 61 turns", make_body=partial(_chat, 61, 4), requests=2)
    yield chat("chat, logprobs", make_body=partial(_chat, 1, 16, logprobs=True, top_logprobs=20))
    yield chat("tools, auto", make_body=partial(_tools, 2, "auto"))
    yield chat("32 tools, required", make_body=partial(_tools, 32, "required"))
    yield chat("schema, repeated", make_body=partial(_structured, 3, seed=0))
    yield chat("schema, new, 40 fields", make_body=partial(_structured, 40), requests=2)
    yield Workload("response", "/v1/responses", partial(_response, 1))
    yield Workload("response, 21 turns, streamed", "/v1/responses", partial(_response, 21, stream=True))
    yield Workload("message", "/v1/messages", partial(_message, 1))
    yield Workload("message, 21 turns, streamed", "/v1/messages", partial(_message, 21, stream=True))
    yield Workload("tokenize", "/tokenize", partial(_tokenize, 24), requests=100)
    yield Workload("tokenize, 1,800 characters", "/tokenize", partial(_tokenize, 1800), requests=40)
    yield Workload("tokenize, chat", "/tokenize", partial(_tokenize_chat, 5), requests=40)
    yield Workload("detokenize", "/detokenize", partial(_detokenize, 64), requests=100)
    yield Workload("count tokens", "/v1/messages/count_tokens", partial(_tokenize_chat, 5), requests=40)
    yield Workload("models", "/v1/models", None, requests=200)
    yield Workload("version", "/version", None, requests=200)
    yield Workload("metrics", "/metrics", None, requests=20)
    if with_adapter:
        yield complete("LoRA", make_body=partial(_completion, 24, 16, model=ADAPTER_NAME))
        yield complete(
            "LoRA, 32 clients", make_body=partial(_completion, 24, 8, model=ADAPTER_NAME), requests=64, clients=32
        )
    if with_images:
        yield chat("image", make_body=partial(_image, 96))
        yield chat("image, 448 pixels", make_body=partial(_image, 448), requests=2)
