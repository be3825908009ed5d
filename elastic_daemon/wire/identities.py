"""What the front end's ZMQ socket calls a rank."""

from __future__ import annotations


def identity_of(incarnation: int) -> bytes:
    """vLLM's two bytes, and more where they do not suffice: a rank that fails at each start uses them up in weeks."""
    return incarnation.to_bytes(max(2, (incarnation.bit_length() + 7) // 8), "little")


def incarnation_of(identity: bytes) -> int:
    return int.from_bytes(identity, "little")
