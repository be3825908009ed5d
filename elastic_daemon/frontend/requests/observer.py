"""Observes request progress for the admission queue, the metrics of moves and traces."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from vllm.v1.engine import EngineCoreOutput, EngineCoreRequest
from vllm.v1.metrics.stats import PrefillStats

from elastic_daemon.frontend.requests.admission import AdmissionQueue, SharedRequestCounts

if TYPE_CHECKING:
    from elastic_daemon.telemetry.tracing import AttemptTracer


class RequestObserver:
    def __init__(self, shared_counts: SharedRequestCounts | None = None) -> None:
        self.queue = AdmissionQueue(shared_counts)
        self.traces: AttemptTracer | None = None
        self.token_gaps: list[float] = []
        """The seconds from a request's last token before a group change or a move to its first one after."""
        self._moved_tokens: dict[int, tuple[int, int]] = {}

    def pop_moved_tokens(self) -> dict[int, tuple[int, int]]:
        """Return the (restored, recomputed) tokens since the last call, by the incarnation that the requests left."""
        tokens, self._moved_tokens = self._moved_tokens, {}
        return tokens

    def on_move_completed(self, moved_from: int, prefill: PrefillStats) -> None:
        restored, recomputed = self._moved_tokens.get(moved_from, (0, 0))
        self._moved_tokens[moved_from] = (
            restored + prefill.num_external_cached_tokens,
            recomputed + prefill.num_computed_tokens,
        )

    def pop_token_gaps(self) -> tuple[tuple[float, int], ...]:
        """Return the gaps since the last call, each with its number of requests. Those of one rank are mostly equal."""
        gaps, self.token_gaps = self.token_gaps, []
        return tuple(Counter(gaps).items())

    def on_attempt_start(self, request_id: str, request: EngineCoreRequest, rank: int, epoch: int, tokens: int) -> None:
        """Record an attempt on `rank` that resumes after `tokens` delivered tokens."""
        if self.traces is not None:
            self.traces.begin(request_id, rank, epoch, tokens, request.trace_headers)

    def on_attempts_end(self, request_ids: Iterable[str], reason: str) -> None:
        """Record interrupted attempts of requests that may continue elsewhere."""
        if self.traces is not None:
            self.traces.interrupt(request_ids, reason)

    def on_output(self, output: EngineCoreOutput) -> None:
        request_id = output.request_id
        if self.traces is not None:
            self.traces.add_tokens(request_id, len(output.new_token_ids))
        if output.finished:
            self.on_requests_end((request_id,), str(output.finish_reason))

    def on_requests_end(self, request_ids: Collection[str], reason: str) -> None:
        self.queue.remove(request_ids)
        if self.traces is not None:
            for request_id in request_ids:
                self.traces.end(request_id, reason)
