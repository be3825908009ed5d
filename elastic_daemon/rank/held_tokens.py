"""About how many tokens the requests of a scheduler have. To count 4000 requests in each step would take 3 ms."""

from __future__ import annotations

from collections.abc import Mapping

from vllm.v1.request import Request

REQUESTS_A_STEP = 8
"""All are counted anew so seldom that it comes to this many in each step."""


class HeldTokens:
    """A new request counts at once. What has been said or has ended since shows at the next count."""

    def __init__(self, requests: Mapping[str, Request]) -> None:
        self._requests = requests
        self._tokens = self._steps = 0

    def add(self, request: Request) -> None:
        self._tokens += request.num_tokens

    def in_step(self) -> int:
        """To be asked once in each."""
        self._steps += 1
        if self._steps * REQUESTS_A_STEP >= len(self._requests):
            self._tokens, self._steps = sum(request.num_tokens for request in self._requests.values()), 0
        return self._tokens
