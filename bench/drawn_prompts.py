"""What drawn requests ask: for each route, the fields that hold a prompt."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from bench.chaos_requests import CHAT, SURE, UNSURE
from bench.media import embedded, embeddings, picture, pixels, text, video

Prompts = Mapping[str, Sequence[Mapping[str, Any]]]

BLOCK = 32
"""Tokens of a block of the cache on CPU, or a part of one."""
LENGTHS = tuple(blocks * BLOCK + more for blocks in (1, 2, 4) for more in (-1, 0, 1))

PROMPTS = (
    *(UNSURE, SURE, [40], [1], [40, 41] * 16, [[40], [41, 42]]),
    *([40 + place % 50 for place in range(length)] for length in LENGTHS),
)
TALKS = (
    CHAT,
    [{"role": "user", "content": "sort 42 7 93 15 8 61 30"}],
    [*CHAT, {"role": "assistant", "content": "1 2"}, {"role": "user", "content": UNSURE * 3}],
)
TEXTS: Prompts = {
    "/v1/completions": [{"prompt": prompt} for prompt in PROMPTS],
    "/v1/chat/completions": [{"messages": talk} for talk in TALKS],
    "/v1/responses": [{"input": talk} for talk in TALKS],
    "/v1/messages": [{"messages": talk} for talk in TALKS],
}


def _said(*parts: Mapping[str, Any], field: str = "messages", **more: Any) -> Mapping[str, Any]:
    return {field: [{"role": "user", "content": list(parts)}], **more}


def with_embeddings(width: int) -> Prompts:
    """Those of one seed begin alike, so that the prefix cache has something to offer."""
    one, short, long, other = (embeddings(seed, tokens, width) for seed, tokens in ((0, 1), (0, 5), (0, 70), (1, 70)))
    return {
        "/v1/completions": [
            *({"prompt_embeds": embeddings(0, length, width)} for length in LENGTHS),
            *({"prompt_embeds": some} for some in (one, short, other, [one, other])),
            {"prompt_embeds": short, "prompt": SURE},
        ],
        "/v1/chat/completions": [
            *(_said(embedded(some)) for some in (one, long, other)),
            _said(text(UNSURE), embedded(short), text(SURE), embedded(long)),
        ],
    }


def with_pictures() -> Prompts:
    sizes = ((128, 96), (224, 192), (1, 1), (16, 400))
    pictures = [picture(seed, *size) for seed, size in enumerate(sizes)]
    source = {"type": "base64", "media_type": "image/png", "data": pixels(0, *sizes[0], "png")}
    link = {"type": "input_image", "image_url": pictures[1]["image_url"]["url"], "detail": "auto"}
    return {
        "/v1/chat/completions": [
            *(_said(one, text("what is it")) for one in pictures),
            _said(text(UNSURE), pictures[0], text("with"), pictures[1]),
            _said(pictures[0], pictures[0]),
            _said(picture(9) | {"uuid": "the ninth"}),
            _said(pictures[1], mm_processor_kwargs={"max_pixels": 96 * 96}),
            *(_said(video(1, frames), text("what happens")) for frames in (1, 2, 6)),
        ],
        "/v1/responses": [_said(link, field="input")],
        "/v1/messages": [_said({"type": "image", "source": source}, text("what is it"))],
    }


def joined(*kinds: Prompts) -> Prompts:
    return {route: [prompt for kind in kinds for prompt in kind.get(route, ())] for route in TEXTS}
