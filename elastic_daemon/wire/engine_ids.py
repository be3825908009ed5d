"""Wave numbers, by which vLLM's engines and their client tell one common start of stepping from the next.

What the front end's ZMQ socket calls a rank.

What engines call a request that has had another owner. To its first one it goes under its own id.
"""

from __future__ import annotations


def retry_attempt_id(request_id: str, number: int) -> str:
    return f"{request_id}~{number}"


def is_retry_attempt(attempt_id: str) -> bool:
    """vLLM ends the ids of requests with a random part of its own, whatever a client has called them."""
    _, mark, number = attempt_id.rpartition("~")
    return bool(mark) and number.isdigit()


def encode_zmq_identity(incarnation: int) -> bytes:
    """vLLM's two bytes, and more where they do not suffice: a rank that fails at each start uses them up in weeks."""
    return incarnation.to_bytes(max(2, (incarnation.bit_length() + 7) // 8), "little")


def decode_zmq_identity(identity: bytes) -> int:
    return int.from_bytes(identity, "little")


WAVES_PER_EPOCH = 10**12
"""Each request to an idle server is a wave, and an epoch may last for years."""


def first_wave(epoch: int) -> int:
    """No epoch has the numbers of another, so that a late START_DP_WAVE of an old one starts nothing."""
    return epoch * WAVES_PER_EPOCH
