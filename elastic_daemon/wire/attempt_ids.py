"""What engines call a request that has had another owner. To its first one it goes under its own id."""

from __future__ import annotations


def later_attempt(request_id: str, number: int) -> str:
    return f"{request_id}~{number}"


def is_later_attempt(attempt_id: str) -> bool:
    """vLLM ends the ids of requests with a random part of its own, whatever a client has called them."""
    _, mark, number = attempt_id.rpartition("~")
    return bool(mark) and number.isdigit()
