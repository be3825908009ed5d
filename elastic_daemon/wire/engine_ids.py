"""Identifiers that the front end and the engines share: attempt ids, ZMQ identities and DP wave numbers."""

WAVES_PER_EPOCH = 10**12
"""vLLM starts a new wave for each request to an idle server, and an epoch may last for years."""

NON_FINITE_LOGITS = "non_finite_logits"
"""The stop reason of an attempt that a rank ended, with finish reason ERROR, because of NaN or infinite logits."""
GRAMMAR_TOO_SLOW = "grammar_too_slow"
"""The stop reason of a request that a rank ended, with finish reason ERROR, because its grammar stalled a step."""
PROMPT_HASHES_CALL_ID = -1
"""Marks a utility output that no call has asked for: an attempt id, and the encoded block hashes of its prompt."""


def retry_attempt_id(request_id: str, number: int) -> str:
    """Return the engine-side id of a request that changed ranks. Its first attempt uses the request id itself."""
    return f"{request_id}~{number}"


def is_retry_attempt(attempt_id: str) -> bool:
    # A client cannot forge the suffix, because vLLM appends a random part to every request id.
    _, mark, number = attempt_id.rpartition("~")
    return bool(mark) and number.isdigit()


def encode_zmq_identity(incarnation: int) -> bytes:
    """Encode in two bytes as vLLM does, or in more if needed: a crash-looping rank exhausts two bytes in weeks."""
    return incarnation.to_bytes(max(2, (incarnation.bit_length() + 7) // 8), "little")


def decode_zmq_identity(identity: bytes) -> int:
    return int.from_bytes(identity, "little")


def first_wave(epoch: int) -> int:
    """Return the first wave of an epoch. Ranges are disjoint, so a late START_DP_WAVE of an old epoch is ignored."""
    return epoch * WAVES_PER_EPOCH
