"""`JsonScanner` and `parse_json`, compared with the standard library's parser."""

import itertools
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.frontend.middleware.json_body import JsonLimits, JsonScanner, parse_json

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(), inner, max_size=5),
)


def measure(value: Any) -> tuple[int, int, int]:
    """Return the number of strings, the number of containers and the depth of a parsed value."""
    if not isinstance(value, list | dict):
        return int(isinstance(value, str)), 0, 0
    inner = [measure(item) for item in (value.values() if isinstance(value, dict) else value)]
    names = len(value) if isinstance(value, dict) else 0
    return (
        names + sum(child[0] for child in inner),
        1 + sum(child[1] for child in inner),
        1 + max((child[2] for child in inner), default=0),
    )


def scan(body: bytes, step: int) -> JsonScanner:
    scanner = JsonScanner()
    for start in range(0, len(body), step):
        scanner.feed(body[start : start + step])
    return scanner


@given(VALUES, st.integers(1, 9), st.booleans(), st.sampled_from(["utf-8", "utf-16", "utf-32-le"]))
def test_scanner_matches_parser(value: Any, step: int, escaped: bool, encoding: str) -> None:
    text = json.dumps([0, value], ensure_ascii=escaped)
    scanner = scan(text.encode(encoding, "surrogatepass"), step)
    strings, containers, depth = measure([0, value])
    assert (scanner.quotes, scanner.containers, scanner.max_depth, scanner.depth) == (2 * strings, containers, depth, 0)


@given(VALUES, st.booleans())
def test_parse_json_matches_standard_library(value: Any, escaped: bool) -> None:
    body = json.dumps(value, ensure_ascii=escaped).encode("utf-8", "surrogatepass")
    parsed = parse_json(body)
    assert (parsed, repr(parsed)) == (json.loads(body), repr(json.loads(body)))


@pytest.mark.parametrize("body", [b"NaN", b"[1e999]", b"\xef\xbb\xbf{}", '{"a": "b"}'.encode("utf-16")])
def test_parse_json_falls_back_for_lenient_input(body: bytes) -> None:
    assert repr(parse_json(body)) == repr(json.loads(body))


@pytest.mark.parametrize("body", [b"", b"{", b"[1,]", b"\xff", b"1" * 5000])
def test_parse_json_rejects_invalid_input(body: bytes) -> None:
    with pytest.raises(ValueError):
        parse_json(body)


@pytest.mark.parametrize(
    ("body", "excess"),
    [
        ([1] * 10, None),
        ([1] * 11, "10 values"),
        (["a,b"] * 4, None),
        (["a"] * 5, "4 strings"),
        ([{}, [], {}], "3 lists"),
    ],
)
def test_limit_violations(body: Any, excess: str | None) -> None:
    limits = JsonLimits(values=10, strings=4, containers=3, depth=2)
    for step, separators in itertools.product((1, 1000), ((",", ":"), (" , ", " : "))):
        violation = scan(json.dumps(body, separators=separators).encode(), step).find_violation(limits)
        assert violation is None if excess is None else excess in violation


@pytest.mark.parametrize(
    ("content", "is_large"),
    [({"prompt": "x" * 8000, "stop": ["a"] * 100}, False), ({"prompt": "x" * 20_000}, True), ([[]] * 600, True)],
)
def test_size_or_structure_makes_a_body_large(content, is_large):
    assert scan(json.dumps(content).encode(), 1000).is_large is is_large


def test_token_ids_of_a_long_context_fit():
    scanner = scan(b"[" + b"1," * (3 << 20) + b"1]", 1 << 16)
    assert scanner.find_violation(JsonLimits.for_model_len(1 << 17)) is not None
    assert scanner.find_violation(JsonLimits.for_model_len(1 << 22)) is None


@pytest.mark.parametrize("chunk_size", [1, 7, 1000])
@pytest.mark.parametrize("escaped", [True, False])
def test_only_strings_with_a_wide_character_count_as_wide_text(chunk_size, escaped):
    content = {"early": "\U0001f600" + "a" * 5000, "image": "b" * 50_000 + "\x01", "late": "a" * 5000 + "\u4e2d"}
    scanner = scan(json.dumps(content, ensure_ascii=escaped).encode(), chunk_size)
    assert scanner.find_violation(JsonLimits(wide_text_bytes=10_000)) is not None
    assert scanner.find_violation(JsonLimits(wide_text_bytes=13_000)) is None


@pytest.mark.parametrize("ensure_ascii", [True, False])
@pytest.mark.parametrize(
    ("text", "parsed"),
    [
        ("out \ud83d", "out \ufffd"),
        ("\ude00 \U0001f600\ud83d\U0001f600\ude00", "\ufffd \U0001f600\ufffd\U0001f600\ufffd"),
        ("\\ud83d\ude00 \\\ud83d", "\\ud83d\ufffd \\\ufffd"),
    ],
)
def test_half_of_a_surrogate_pair_is_replaced(text, parsed, ensure_ascii):
    body = json.dumps({text: [text]}, ensure_ascii=ensure_ascii).encode("utf-8", "surrogatepass")
    assert parse_json(body) == {parsed: [parsed]}
