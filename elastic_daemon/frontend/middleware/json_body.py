"""JSON request bodies: limits that are checked without parsing, and a single parse shared with FastAPI's routes."""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, Final

import msgspec

PARSED_BODY_KEY = "elastic.json"
"""The ASGI scope key of the parsed body."""

MAX_DEPTH = 128
MAX_STRINGS = 1 << 19
MAX_CONTAINERS = 1 << 17
MAX_VALUES = 1 << 21
MAX_WIDE_TEXT_BYTES = 16 << 20
"""For strings that are not all ASCII. One such character can make every character of a string take four bytes."""

LARGE_BODY_BYTES, LARGE_BODY_VALUES = 16 << 10, 512
"""Validating a value against a union of many types can take 0.3 ms, and tokenizing a kilobyte 1 ms."""

IS_LARGE_BODY: ContextVar[bool] = ContextVar("IS_LARGE_BODY", default=False)
"""Whether the current request exceeds one of those sizes, so that a sandbox must process it."""

_WIDE_ESCAPE = re.compile(rb"\\u0?[1-9a-fA-F]")  # some encoders escape ASCII characters of base64
_LONE_SURROGATE_ESCAPE = re.compile(
    r"\\ud(?:[89ab][0-9a-f]{2}(?!\\ud[c-f])|(?<!\\ud[89ab]..\\ud)[c-f][0-9a-f]{2})", re.IGNORECASE
)
_BRACKETS = b"[]{}"
_NON_BRACKETS = bytes(set(range(256)) - set(_BRACKETS))
_DEPTH_DELTA: Final[Mapping[int, int]] = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}


@dataclass(frozen=True)
class JsonLimits:
    """The limits for one body. They differ by parsing cost: numbers are cheapest, and objects most expensive."""

    values: int = MAX_VALUES
    strings: int = MAX_STRINGS
    containers: int = MAX_CONTAINERS
    depth: int = MAX_DEPTH
    wide_text_bytes: int = MAX_WIDE_TEXT_BYTES
    context: int = 0

    @classmethod
    def for_model_len(cls, max_model_len: int) -> JsonLimits:
        """Return limits that no prompt within the context exceeds. Each list or object takes at least two tokens."""
        return cls(
            values=max(MAX_VALUES, 2 * max_model_len),
            strings=max(MAX_STRINGS, 2 * max_model_len),
            containers=max(MAX_CONTAINERS, max_model_len // 2),
            wide_text_bytes=max(MAX_WIDE_TEXT_BYTES, 16 * max_model_len),
            context=max_model_len,
        )


class _WideTextCounter:
    """Counts at least the bytes of the strings that have a wide character, and at most those of their chunks."""

    def __init__(self) -> None:
        self._closed_bytes = self._open_bytes = 0
        self._is_open_wide, self._tail = False, b""

    @property
    def size(self) -> int:
        return self._closed_bytes + self._is_open_wide * self._open_bytes

    def feed(self, chunk: bytes, parts: list[bytes]) -> None:
        """`parts` are those of `chunk` between its quotes."""
        self._open_bytes += len(parts[0])
        self._is_open_wide |= _has_wide_character(self._tail + parts[0][:3]) or _has_wide_character(parts[0])
        if len(parts) > 1:
            inner_bytes = len(chunk) - len(parts[0]) - len(parts[-1])
            self._closed_bytes = self.size + inner_bytes * _has_wide_character(chunk)
            self._open_bytes, self._is_open_wide = len(parts[-1]), _has_wide_character(parts[-1])
        self._tail = (self._tail + chunk[-3:])[-3:]


def _has_wide_character(text: bytes) -> bool:
    return not text.isascii() or (b"\\" in text and _WIDE_ESCAPE.search(text) is not None)


class JsonScanner:
    """Measures a body's structure as it arrives, in chunks of any size. It also accepts invalid JSON."""

    def __init__(self) -> None:
        self.size = self.commas = self.quotes = self.containers = self.depth = self.max_depth = 0
        self._in_string = self._escaped = False
        self.wide_text = _WideTextCounter()
        self._prefix: bytes | None = b""  # buffered until the encoding can be detected
        self._decoder: codecs.IncrementalDecoder | None = None

    def feed(self, chunk: bytes) -> None:
        self.size += len(chunk)
        if self._prefix is not None:
            self._prefix += chunk
            if len(self._prefix) < 4:
                return
            chunk, self._prefix = self._prefix, None
            if (encoding := json.detect_encoding(chunk)) != "utf-8":
                self._decoder = codecs.getincrementaldecoder(encoding)("replace")
        if self._decoder is not None:
            chunk = self._decoder.decode(chunk).encode()
        if not chunk:
            return  # an escape may still be open
        if b"\\" in chunk or self._escaped:
            chunk = self._strip_escapes(chunk)
        parts = chunk.split(b'"')
        self.wide_text.feed(chunk, parts)
        outside = parts[1::2] if self._in_string else parts[0::2]
        self._in_string ^= len(parts) % 2 == 0
        self.quotes += len(parts) - 1
        structure = b"".join(outside)
        self.commas += structure.count(b",")
        self._track_depth(structure.translate(None, _NON_BRACKETS))

    def _strip_escapes(self, chunk: bytes) -> bytes:
        """Remove escaped quotes. A trailing backslash escapes the first byte of the next chunk."""
        if self._escaped and not chunk.startswith(b"u"):
            chunk = chunk[1:]
        self._escaped = (len(chunk) - len(chunk.rstrip(b"\\"))) % 2 == 1
        return chunk.replace(b"\\\\", b"").replace(b'\\"', b"")

    def _track_depth(self, brackets: bytes) -> None:
        self.containers += brackets.count(b"[") + brackets.count(b"{")
        depths = list(accumulate(map(_DEPTH_DELTA.__getitem__, brackets), initial=self.depth))
        self.depth, self.max_depth = depths[-1], max(self.max_depth, *depths)

    @property
    def values(self) -> int:
        return self.commas + self.containers

    @property
    def is_large(self) -> bool:
        return self.size > LARGE_BODY_BYTES or self.values > LARGE_BODY_VALUES

    def find_violation(self, limits: JsonLimits) -> str | None:
        """Describe the limit on its size that the body exceeds so far, or return None."""
        strings, values = self.quotes // 2, self.values
        if self.containers > limits.containers:
            return f"it has more than {limits.containers} lists and objects"
        if self.wide_text.size > limits.wide_text_bytes:
            return f"its strings with non-ASCII text exceed {limits.wide_text_bytes} bytes"
        if strings > limits.strings:
            return f"it has more than {limits.strings} strings, including keys"
        return f"it has more than {limits.values} values" if values > limits.values else None


def describe_context_overflow(context: int, evidence: str) -> str:
    """Begin as vLLM's error does, on which agents compact their history."""
    return (
        f"This model's maximum context length is {context} tokens. However, your request is longer: {evidence}. "
        "Please reduce the length of the input prompt."
    )


def parse_json(body: bytes) -> Any:
    """Parse like `json.loads`, in a fifth of the time. Raise ValueError or RecursionError.

    Half of a surrogate pair, which remains when an agent cuts an emoji, becomes U+FFFD.
    """
    try:
        return msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError):  # msgspec is stricter: it rejects NaN and a BOM, for example
        text = body.decode(json.detect_encoding(body), "surrogatepass").replace("\\\\", r"\u005c")
        return json.loads(replace_surrogates(_LONE_SURROGATE_ESCAPE.sub("\ufffd", text)))


def replace_surrogates(text: str) -> str:
    return text if text.isascii() else text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
