"""Generates requests from the API's OpenAPI document, each with one dimension as large as the body limits allow."""

import json
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.frontend.middleware.json_body import JsonLimits, JsonScanner

Schema = Mapping[str, Any]
Maker = Callable[[int], Any]

MAX_BODY_BYTES = 60 << 20
MAX_DEPTH = 5
QUESTION = "add 1 + 2 ="
_MESSAGES = [{"role": "user", "content": QUESTION}]
_BASE_FIELDS: Mapping[str, Any] = {
    "model": "tiny-moe", "prompt": QUESTION, "messages": _MESSAGES, "input": QUESTION, "tokens": [40],
    "max_tokens": 2, "max_output_tokens": 2,
}  # fmt: skip
"""A valid request has those of these fields that its route knows."""


@dataclass(frozen=True)
class Dimension:
    path: str
    name: str
    make_body: Maker

    def max_size(self) -> int:
        """Return the largest size whose body is within the limits on bytes and JSON values."""
        small, large, limits = _measure(self.make_body(1000)), _measure(self.make_body(2000)), JsonLimits()
        sizes = [
            (limit - at_1000 + growth) * 1000 // growth
            for limit, at_1000, at_2000 in zip(
                (MAX_BODY_BYTES, limits.values, limits.strings, limits.containers, limits.wide_text_bytes),
                small,
                large,
                strict=True,
            )
            if (growth := at_2000 - at_1000) > 10
        ]
        return min(sizes, default=1 << 31)


def _measure(body: Any) -> tuple[int, ...]:
    scanner = JsonScanner()
    scanner.feed(json.dumps(body).encode())
    return scanner.size, scanner.values, scanner.quotes // 2, scanner.containers, scanner.wide_text.size


def find_dimensions(document: Mapping[str, Any]) -> list[Dimension]:
    walker, found = _Walker(document["components"]["schemas"]), {}
    for path in ROUTE_POLICIES:
        if body := document["paths"].get(path, {}).get("post", {}).get("requestBody"):
            for schema in walker.alternatives(body["content"]["application/json"]["schema"]):
                base = {name: value for name, value in _BASE_FIELDS.items() if name in schema["properties"]}
                base |= {"messages": [_MESSAGES]} if path.endswith("/batch") else {}
                base |= {"prompt": None} if "input" in base else {}  # there it is a template
                for name, make in walker.grow_object(schema, base, 0):
                    found[path, name] = Dimension(path, name.removeprefix("."), make)
    return list(found.values())


def choose_dimensions(dimensions: list[Dimension], count: int, seed: int) -> list[Dimension]:
    """Choose evenly among the routes' top-level fields, because a few of them have most of the dimensions."""
    shuffled, seen = random.Random(seed).sample(dimensions, len(dimensions)), dict[tuple[str, str], int]()

    def turn(dimension: Dimension) -> int:
        key = dimension.path, dimension.name.replace("[", ".").replace(" ", ".").partition(".")[0]
        seen[key] = seen.get(key, 0) + 1
        return seen[key]

    return sorted(shuffled, key=turn)[:count]


class _Walker:
    def __init__(self, components: Mapping[str, Schema]) -> None:
        self._components = components

    def alternatives(self, schema: Schema) -> Iterator[Schema]:
        if "$ref" in schema:
            yield from self.alternatives(self._components[schema["$ref"].rpartition("/")[2]])
        elif options := schema.get("anyOf") or schema.get("oneOf"):
            for option in options:
                yield from self.alternatives(option)
        elif schema.get("type") != "null":
            yield schema

    def minimal(self, schema: Schema, depth: int = 0) -> Any:
        schema = next(self.alternatives(schema), {})
        if "const" in schema or "enum" in schema:
            return schema.get("enum", [schema.get("const")])[0]
        if schema.get("type") == "object":
            required = schema.get("required", ()) if depth < MAX_DEPTH else ()
            return {name: self.minimal(schema["properties"][name], depth + 1) for name in required}
        return {"string": "add", "array": [], "boolean": True}.get(schema.get("type", ""), 1)

    def grow(self, schema: Schema, depth: int) -> Iterator[tuple[str, Maker]]:
        """Yield the ways to make a value of this schema large, each with a name."""
        for option in self.alternatives(schema) if depth <= MAX_DEPTH else ():
            kind, title = option.get("type"), option.get("title", "")
            if "const" in option or "enum" in option:
                continue
            if kind in ("string", None):
                yield " text", lambda size: ("add 1 " * (size // 6 + 1))[:size]
                yield " wide text", lambda size: "a" * size + "\U0001f600"
            if kind in ("integer", "number"):
                yield " number", lambda size: size
            if kind == "array":
                yield from self._grow_array(option.get("items", {}), depth)
            if kind == "object":
                for name, make in self.grow_object(option, self.minimal(option), depth):
                    yield f" {title}{name}" if "properties" in option else name, make

    def _grow_array(self, items: Schema, depth: int) -> Iterator[tuple[str, Maker]]:
        yield " invalid items", lambda size: [None] * size
        for option in self.alternatives(items):
            yield f" {option.get('title', option.get('type'))} items", _repeating(self.minimal(option))
        for name, make in self.grow(items, depth + 1):
            yield f"[0]{name}", _wrapping(make, lambda value: [value])

    def grow_object(self, schema: Schema, base: Mapping[str, Any], depth: int) -> Iterator[tuple[str, Maker]]:
        extra = schema.get("additionalProperties")
        if extra:
            value = self.minimal(extra) if isinstance(extra, dict) else 1
            yield " keys", lambda size: {**base, **dict.fromkeys(map(str, range(size)), value)}
        fields = {**schema.get("properties", {}), **({"other": extra if extra is not True else {}} if extra else {})}
        for field, field_schema in fields.items():
            for name, make in self.grow(field_schema, depth + 1):
                yield f".{field}{name}", _wrapping(make, _setting(base, field))


def _repeating(item: Any) -> Maker:
    return lambda size: [item] * size


def _setting(base: Mapping[str, Any], field: str) -> Callable[[Any], Any]:
    return lambda value: {**base, field: value}


def _wrapping(make: Maker, wrap: Callable[[Any], Any]) -> Maker:
    return lambda size: wrap(make(size))
