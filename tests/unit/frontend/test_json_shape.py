"""The shape of a body, told without parsing it, against what a parser finds in it."""

from __future__ import annotations

import itertools
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.frontend.middleware.json_body import MAX_TOKENIZE_BYTES, JsonLimits, JsonScanner, parse_json

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(), inner, max_size=5),
)


def parts(value: Any) -> tuple[int, int, int]:
    """Texts, lists and objects, and the depth of a parsed value."""
    if not isinstance(value, list | dict):
        return int(isinstance(value, str)), 0, 0
    inner = [parts(item) for item in (value.values() if isinstance(value, dict) else value)]
    names = len(value) if isinstance(value, dict) else 0
    return (
        names + sum(it[0] for it in inner),
        1 + sum(it[1] for it in inner),
        1 + max((it[2] for it in inner), default=0),
    )


def shape_of(body: bytes, step: int) -> JsonScanner:
    shape = JsonScanner()
    for start in range(0, len(body), step):
        shape.feed(body[start : start + step])
    return shape


@given(VALUES, st.integers(1, 9), st.booleans(), st.sampled_from(["utf-8", "utf-16", "utf-32-le"]))
def test_as_a_parser_finds_it(value: Any, step: int, escaped: bool, encoding: str) -> None:
    text = json.dumps([0, value], ensure_ascii=escaped)
    shape = shape_of(text.encode(encoding, "surrogatepass"), step)
    texts, containers, depth = parts([0, value])
    assert (shape.quotes, shape.containers, shape.max_depth, shape.depth) == (2 * texts, containers, depth, 0)


@given(VALUES, st.booleans())
def test_parsed_as_by_the_standard_library(value: Any, escaped: bool) -> None:
    body = json.dumps(value, ensure_ascii=escaped).encode("utf-8", "surrogatepass")
    parsed = parse_json(body)
    assert (parsed, repr(parsed)) == (json.loads(body), repr(json.loads(body)))


@pytest.mark.parametrize("body", [b"NaN", b"[1e999]", b"\xef\xbb\xbf{}", b'"\\ud800"', '{"a": "b"}'.encode("utf-16")])
def test_what_the_fast_parser_refuses(body: bytes) -> None:
    assert repr(parse_json(body)) == repr(json.loads(body))


@pytest.mark.parametrize("body", [b"", b"{", b"[1,]", b"\xff", b"1" * 5000])
def test_what_no_parser_takes(body: bytes) -> None:
    with pytest.raises(ValueError):
        parse_json(body)


@pytest.mark.parametrize(
    ("body", "excess"),
    [
        ([1] * 10, None),
        ([1] * 11, "it has more than 10 values"),
        (["a,b"] * 4, None),
        (["a"] * 5, "it has more than 4 texts, names included"),
        ([{}, [], {}], "it has more than 3 lists and objects"),
        ([[[]]], "lists and objects are nested more than 2 deep"),
    ],
)
def test_too_much(body: Any, excess: str | None) -> None:
    bounds = JsonLimits(values=10, strings=4, containers=3, depth=2)
    for step, separators in itertools.product((1, 1000), ((",", ":"), (" , ", " : "))):
        assert shape_of(json.dumps(body, separators=separators).encode(), step).find_violation(bounds) == excess


def test_routes_where_a_part_takes_longer() -> None:
    usual = JsonLimits()
    assert usual.for_path("/v1/completions") == usual.for_path("/v1/chat/completions") == usual
    assert usual.for_path("/v1/responses").containers < usual.containers
    text = json.dumps({"prompt": "x" * MAX_TOKENIZE_BYTES}).encode()
    shape = shape_of(text, 1 << 16)
    assert shape.find_violation(usual) is None
    assert shape.find_violation(usual.for_path("/tokenize")) == f"it has more than {MAX_TOKENIZE_BYTES} bytes"


def test_a_root_path_changes_no_bounds() -> None:
    for path in ("/tokenize", "/v1/responses"):
        assert JsonLimits().for_path(f"/llm{path}") == JsonLimits().for_path(path) != JsonLimits()
    assert JsonLimits().for_path("/detokenize") == JsonLimits()


def test_a_conversation_that_fits_a_long_context_is_not_too_much():
    shape, long = JsonScanner(), JsonLimits.for_model_len(1 << 20)
    said = {"role": "assistant", "content": [{"text": "word " * 300, "annotations": [], "logprobs": []}]}
    shape.feed(json.dumps({"input": [said] * 2000}).encode())
    for path in ("/tokenize", "/v1/responses"):
        assert shape.find_violation(JsonLimits.for_model_len(1 << 17).for_path(path)) is not None
        assert shape.find_violation(long.for_path(path)) is None
