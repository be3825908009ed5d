"""About how many tokens the requests of a scheduler have. To count 4000 requests in each step would take 3 ms."""

from __future__ import annotations

from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.request import Request

REQUESTS_A_STEP = 8
"""All are counted anew so seldom that it comes to this many in each step."""


class HeldTokens:
    """A new request counts at once. What has been said or has ended since shows at the next count."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._requests = scheduler.requests
        self._tokens = self._steps = 0
        add = scheduler.add_request

        def add_request(request: Request) -> None:
            add(request)
            self._tokens += request.num_tokens

        scheduler.add_request = add_request

    def in_step(self) -> int:
        """To be asked once in each."""
        self._steps += 1
        if self._steps * REQUESTS_A_STEP >= len(self._requests):
            self._tokens, self._steps = sum(request.num_tokens for request in self._requests.values()), 0
        return self._tokens
