"""Chooses the upstream for a request. These functions are pure, and agree across workers and gateways."""

import hashlib
from collections.abc import Sequence
from typing import Final, Protocol

import msgspec

PREFIX_BYTES: Final = 1024
"""A prompt without messages continues a conversation if it begins with the same bytes."""
MAX_EXTRA_REQUESTS: Final = 8
"""An upstream may have this many requests beyond twice those of the least busy one. Its own report of being full lags,
and all requests with one long prefix count as one conversation."""


class Candidate(Protocol):
    @property
    def url(self) -> str: ...
    @property
    def has_room(self) -> bool: ...
    @property
    def in_flight(self) -> int: ...


class _Message(msgspec.Struct):
    role: str = ""
    content: msgspec.Raw = msgspec.Raw()


class _Request(msgspec.Struct):
    messages: list[msgspec.Raw] = []
    input: str | list[msgspec.Raw] = ""
    prompt: msgspec.Raw = msgspec.Raw()


def identify_conversation(body: bytes) -> bytes:
    """Return what all requests of a conversation share: the first message from the user, or the prompt's beginning."""
    try:
        request = msgspec.json.decode(body, type=_Request)
        if isinstance(request.input, str) and not request.messages:
            return bytes(request.prompt or msgspec.json.encode(request.input))[:PREFIX_BYTES]
        for raw in request.messages or request.input:
            if (message := msgspec.json.decode(raw, type=_Message)).role == "user":
                return bytes(message.content)[:PREFIX_BYTES]
    except (ValueError, RecursionError):  # the daemon reports the error
        pass
    return body[:PREFIX_BYTES]


def choose_upstream[CandidateT: Candidate](candidates: Sequence[CandidateT], conversation: bytes) -> CandidateT:
    """Return the conversation's upstream, or else its next one with room, or else the least busy one.

    This is rendezvous hashing, so an upstream that comes or goes moves only its own conversations.
    """
    limit = 2 * min(candidate.in_flight for candidate in candidates) + MAX_EXTRA_REQUESTS
    if available := [candidate for candidate in candidates if candidate.has_room and candidate.in_flight <= limit]:
        return max(available, key=lambda candidate: hashlib.sha256(candidate.url.encode() + conversation).digest())
    return min(candidates, key=lambda candidate: candidate.in_flight)
