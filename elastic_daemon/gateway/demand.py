"""Reads what a request asks for: its model, its conversation and the stored response that it names.

Bodies are skipped rather than parsed, so that none takes more memory than its bytes.
"""

import codecs
import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

import msgspec
from cachetools import LRUCache
from xxhash import xxh3_64

MAX_ITEMS: Final = 32
"""Of the messages in a request, and of the parts in a message. Later ones do not identify a conversation."""
MAX_NAME_BYTES: Final = 4096
FIRST_BLOCK_BYTES, BLOCK_BYTES, MAX_PROMPT_BYTES = 24, 256, 16 << 10
"""A prompt without messages is read as whole blocks."""
MAX_PREFIXES: Final = 1 << 16
MAX_BRANCHES: Final = 2
"""One conversation continues a prefix in two ways if its agent appends a note that the next turn no longer has."""

SESSION_HEADERS: Final = (b"x-session-id", b"session-id", b"session_id", b"x-claude-code-session-id")

_ABSENT: Final = msgspec.Raw()
_NULL: Final = msgspec.Raw(b"null")


class Fields(msgspec.Struct, gc=False):
    """Each field may have any type, because the daemon reports a client's mistakes."""

    model: msgspec.Raw = _ABSENT
    stream: msgspec.Raw = _ABSENT
    previous_response_id: msgspec.Raw = _ABSENT
    prompt_cache_key: msgspec.Raw = _ABSENT
    messages: msgspec.Raw = _ABSENT
    input: msgspec.Raw = _ABSENT
    prompt: msgspec.Raw = _ABSENT


class _Message(msgspec.Struct, gc=False):
    role: str | None = None
    content: msgspec.Raw = _ABSENT
    text: msgspec.Raw = _ABSENT  # of a part


_FIELDS: Final = msgspec.json.Decoder(Fields)
_MESSAGE: Final = msgspec.json.Decoder(_Message)
_FIRST_ITEMS: Final[msgspec.json.Decoder[Any]] = msgspec.json.Decoder(
    msgspec.defstruct("Items", [(f"_{n}", msgspec.Raw, _ABSENT) for n in range(MAX_ITEMS)], array_like=True)
)


def read_fields(body: bytes) -> Fields:
    text = memoryview(body)[len(codecs.BOM_UTF8) * body.startswith(codecs.BOM_UTF8) :]
    with contextlib.suppress(ValueError, RecursionError):
        try:
            return _FIELDS.decode(text)
        except msgspec.DecodeError:  # daemons accept half of a surrogate pair, and msgspec does not
            return _FIELDS.decode(bytes(text).replace(rb"\ud", rb"\u0").replace(rb"\uD", rb"\u0"))
    return Fields()


def read_name(raw: msgspec.Raw) -> str | None:
    """Return a field's string, or None if it is empty or anything else."""
    if 0 < len(raw) <= MAX_NAME_BYTES:
        with contextlib.suppress(ValueError):
            return msgspec.json.decode(raw, type=str) or None
    return None


class Conversations:
    """Gives all turns of a conversation one identity, and other sessions with the same preamble another.

    The identity is the first message. It becomes a later one where many requests go different ways from a common
    prefix. Every gateway learns those prefixes from its first few sessions, so all agree on the rest.
    """

    def __init__(self) -> None:
        self._branches = LRUCache[bytes, tuple[bytes, ...]](MAX_PREFIXES)

    def identify(self, fields: Fields, headers: Mapping[bytes, bytes]) -> bytes:
        if (key := read_name(fields.prompt_cache_key)) is not None:
            return xxh3_64(key.encode()).digest()
        if session := next(filter(None, map(headers.get, SESSION_HEADERS)), None):
            return xxh3_64(session).digest()
        identity = previous = b""
        with contextlib.suppress(ValueError, RecursionError):
            for prefix in _digest_prefixes(fields):
                branches = self._branches.get(previous, ())
                if not previous or (prefix not in branches and len(branches) == MAX_BRANCHES):
                    identity = prefix
                elif prefix not in branches:
                    self._branches[previous] = (*branches, prefix)
                previous = prefix
        return identity


def _digest_prefixes(fields: Fields) -> Iterator[bytes]:
    """Yield a digest of the request up to each of its first messages. User messages in a row count as one.

    Agents change their system prompt, move `cache_control`, turn strings into parts and prune the results of tools, so
    only the text of users and assistants counts, and the number of other messages.
    """
    digest, has_begun = xxh3_64(), False
    if not _is_list(messages := fields.messages or fields.input):
        text = memoryview(messages or fields.prompt)[1:-1]
        for end in range(FIRST_BLOCK_BYTES, min(max(len(text), FIRST_BLOCK_BYTES), MAX_PROMPT_BYTES) + 1, BLOCK_BYTES):
            digest.update(text[max(end - BLOCK_BYTES, 0) : end])
            yield digest.digest()
        return
    for message in _read_items(messages):
        if message.role in ("system", "developer"):
            continue
        if message.role != "user":
            if has_begun:
                yield digest.digest()
            digest.update(b"\n")
        has_begun = True
        if message.role in ("user", "assistant"):
            texts = (part.text for part in _read_items(message.content)) if _is_list(message.content) else ()
            for one in texts or (message.content,):
                if one and one != _NULL:
                    digest.update(one)
    if has_begun:
        yield digest.digest()


def _is_list(raw: msgspec.Raw) -> bool:
    return bytes(memoryview(raw)[:1]) == b"["


def _read_items(raw: msgspec.Raw) -> Iterator[_Message]:
    for item in filter(None, msgspec.structs.astuple(_FIRST_ITEMS.decode(raw))):
        yield _MESSAGE.decode(item) if bytes(memoryview(item)[:1]) == b"{" else _Message("user", item, item)
