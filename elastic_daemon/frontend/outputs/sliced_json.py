"""Encodes a response in many short calls. `model_dump` and `json.dumps` hold the GIL, so a thread alone is no help."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import BaseModel

VALUES_PER_CALL = 2000
CHUNK_CHARS = 1 << 18
NESTING_FIELDS = frozenset({"response", "item", "part", "choices", "output", "content", "logprobs"})
"""The fields that lead from a response or event to its long lists."""

_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


def encode_response(response: BaseModel, options: Mapping[str, Any]) -> list[bytes]:
    """Return the body of `JSONResponse(response.model_dump(**options))`, in chunks."""
    chunks: list[bytes] = []
    pieces: list[str] = []
    size = 0
    for piece in _iter_model(response, options):
        pieces.append(piece)
        if (size := size + len(piece)) >= CHUNK_CHARS:
            chunks.append("".join(pieces).encode())
            pieces, size = [], 0
    return [*chunks, "".join(pieces).encode()]


def _iter_model(model: BaseModel, options: Mapping[str, Any]) -> Iterator[str]:
    names = (name for name, field in type(model).model_fields.items() if field.serialization_alias in (None, name))
    parts: dict[str, Any]
    parts = {name: value for name in names if _is_divisible(name, value := getattr(model, name, None))}
    shell = model.model_copy(update={name: [] if isinstance(parts[name], list) else None for name in parts})
    yield "{"
    for index, (name, value) in enumerate(shell.model_dump(warnings=False, **options).items()):
        yield f"{',' if index else ''}{_encode(name)}:"
        if name not in parts:
            yield _encode(value)
        elif isinstance(parts[name], list):
            yield from _iter_list(shell, name, parts[name], options)
        else:
            yield from _iter_model(parts[name], options)
    yield "}"


def _is_divisible(name: str, value: object) -> bool:
    if isinstance(value, list) and value:
        return name in NESTING_FIELDS or len(value) * _count_values(value[-1]) > VALUES_PER_CALL
    return name in NESTING_FIELDS and isinstance(value, BaseModel)


def _iter_list(shell: BaseModel, name: str, items: list[Any], options: Mapping[str, Any]) -> Iterator[str]:
    if name in NESTING_FIELDS and all(isinstance(item, BaseModel) and "logprob" not in vars(item) for item in items):
        for index, item in enumerate(items):
            yield "," if index else "["
            yield from _iter_model(item, options)
    else:
        step = max(1, VALUES_PER_CALL // _count_values(items[-1]))
        for start in range(0, len(items), step):
            # Through the model, whose field type decides how items are dumped.
            part = shell.model_copy(update={name: items[start : start + step]}).model_dump(include={name}, **options)
            yield ("," if start else "[") + _encode(part[name])[1:-1]
    yield "]"


def _count_values(position: object) -> int:
    top = getattr(position, "top_logprobs", position)
    return 1 + len(top) if isinstance(top, list | dict) else 1
