"""The gateway's state machine. It takes what daemons and connections report, and returns actions."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from cachetools import LRUCache

from elastic_daemon.gateway.decisions.model_names import ModelNames
from elastic_daemon.gateway.decisions.protocol import (
    Action,
    Attempt,
    Close,
    Daemon,
    Fail,
    Kind,
    Loss,
    Move,
    Moved,
    Open,
    Refuse,
    Request,
)
from elastic_daemon.gateway.decisions.routing import choose_daemon, find_capable, is_available
from elastic_daemon.gateway.decisions.trials import Trials
from elastic_daemon.wire.tunnel import Progress, ServerState, ServerStatus

MAX_STORED_IDS: Final = 1 << 14
DEPENDS_ON_DAEMON: Final = frozenset({HTTPStatus.BAD_REQUEST, HTTPStatus.NOT_FOUND, HTTPStatus.SERVICE_UNAVAILABLE})
"""Another daemon may have a longer context, the stored response, or room in its queue."""
POLL_DELAY_S: Final = 2.0
"""The most by which a status can be older than the dispatcher's time."""
DISTRUST_MESSAGE: Final = "its daemon found corruption, and the sent tokens may be wrong"


@dataclass(frozen=True)
class Timeouts:
    silence_s: float
    hold_s: float


class Dispatcher:
    """The dispatcher of one worker. Time advances only with `tick`, and `take_actions` returns the decisions."""

    def __init__(self, timeouts: Timeouts) -> None:
        self.daemons: dict[str, Daemon] = {}
        self.held: dict[Request, None] = {}
        self.names = ModelNames()
        self.now = 0.0
        self._timeouts = timeouts
        self._requests: dict[Request, None] = {}
        self._trials = Trials()
        self._stored_on = LRUCache[str, Daemon](MAX_STORED_IDS)  # saves asking each daemon in turn
        self._polls = 0
        self._actions: list[Action] = []

    def take_actions(self) -> list[Action]:
        actions, self._actions = self._actions, []
        return actions

    # Daemons

    def set_daemons(self, weights: Mapping[str, float]) -> None:
        """List the daemons by URL. Requests on one that is no longer listed finish there."""
        self.daemons = {url: self.daemons.get(url) or Daemon(url) for url in weights}
        for url, weight in weights.items():
            self.daemons[url].weight = weight

    def begin_poll(self) -> int:
        self._polls += 1
        return self._polls

    def on_poll(
        self,
        daemon: Daemon,
        poll: int,
        status: ServerStatus | None,
        is_reachable: bool,
        is_silent: bool = False,
        is_starting: bool = False,
    ) -> None:
        has_exited = daemon.is_starting and not (is_reachable or is_silent)
        is_ready = status is not None and status.state is ServerState.READY
        daemon.has_failed_start = (daemon.has_failed_start or has_exited) and not is_ready
        daemon.is_starting = is_starting or (status is not None and status.is_starting)
        if status is not None or daemon.is_starting or not daemon.polled:
            daemon.seen_at = self.now
        daemon.is_expected, daemon.is_silent = self.now - daemon.seen_at < self._timeouts.hold_s, is_silent
        daemon.polled, daemon.status, daemon.is_reachable = poll, status, is_reachable
        daemon.last_status = status or daemon.last_status
        if status is not None and status.corruption != daemon.corruption:
            self._on_corruption(daemon, status)
        for request in [request for request in self.held if is_available(daemon, request)]:
            self._place(request)

    def _on_corruption(self, daemon: Daemon, status: ServerStatus) -> None:
        count, since = status.corruption[0], self.now - (status.sent_at - status.corruption[1]) - POLL_DELAY_S
        # A new head repeats the last finding on its own clock. That of a restarted daemon is more recent.
        if count and (count != daemon.corruption[0] or since > daemon.corruption_seen_at):
            daemon.corruption_seen_at = self.now
            self._end_distrusted(daemon, since)
        daemon.corruption = status.corruption

    def _end_distrusted(self, daemon: Daemon, since: float) -> None:
        """A daemon confirms the tokens of the streams that it has, but cannot know those that have left it."""
        for request in tuple(self._requests):
            is_leaving = request.fallback is not None and request.fallback.daemon is daemon
            if is_leaving or request.computed_by.get(daemon, -math.inf) >= since:
                self._end(Fail(request, Loss.MISMATCH, DISTRUST_MESSAGE))

    def tick(self, now: float) -> None:
        self.now = now
        for request in self._trials.find_passed(now):
            self._trials.clear_suspicion(request)
        for request in tuple(self._requests):
            if request.attempt is None:
                self._place(request)
            else:
                self._review(request, request.attempt)

    # Requests. All events but the first and the last are about the current attempt.

    def on_arrived(self, request: Request) -> None:
        request.progress_at = request.served_at = self.now
        self._requests[request] = None
        self._place(request)

    def on_accepted(self, request: Request, weights: str) -> None:
        attempt = self._hear(request)
        attempt.is_accepted = True
        if not request.has_begun:
            request.weights = weights
        self._trials.on_accepted(request, self.now)

    def on_stored(self, request: Request, response_id: str) -> None:
        self._stored_on[response_id] = self._hear(request).daemon

    def on_progress(self, request: Request, progress: Progress) -> None:
        """The daemon has said how it is."""
        attempt = self._hear(request)
        if progress.state is not attempt.state:
            attempt.state, request.left[attempt.daemon] = progress.state, self._polls
        request.is_distrusted = progress.is_distrusted
        if progress.state is not ServerState.UNAVAILABLE or request.demand.kind is not Kind.GENERATION:
            attempt.has_worked, request.served_at = True, self.now
            request.progress_at = max(request.progress_at, self.now - progress.stalled_s)
        self._review(request, attempt)

    def on_replaying(self, request: Request) -> None:
        self._hear(request)

    def on_output(self, request: Request, has_begun: bool) -> None:
        """The daemon has sent something new, or would if the client read it. Once for each tick suffices."""
        self._hear(request).has_worked = True
        request.has_begun, request.progress_at, request.served_at = has_begun, self.now, self.now
        request.stalls.clear()
        if (fallback := request.fallback) is not None:
            assert fallback.leaves_for is not None
            request.fallback = None
            self._release(request, fallback)
            self._actions.append(Moved(request, fallback.daemon, fallback.leaves_for))
        if self._trials.clear_suspicion(request):
            self._place_held()

    def on_broken(self, request: Request, *, was_sent: bool = True) -> None:
        self._leave(request, Move.BROKEN, was_sent=was_sent)

    def on_given_back(self, request: Request) -> None:
        """The daemon does not serve at present, and has ended the attempt."""
        assert request.attempt is not None
        self._leave(request, Move.STALLED if request.attempt.state is ServerState.UNAVAILABLE else Move.STOPPING)

    def on_refused(self, request: Request, status: int) -> None:
        """The daemon has responded with an error, or with the status 0, cannot repeat what the client has."""
        attempt = self._hear(request)
        if request.has_begun and status == HTTPStatus.SERVICE_UNAVAILABLE:
            return self.on_given_back(request)
        request.refused_by[attempt.daemon] = 0 if request.has_begun else status
        if not request.has_begun and status == HTTPStatus.BAD_REQUEST and (known := attempt.daemon.last_status):
            request.refused_context = max(request.refused_context, known.max_model_len)
        self._close(request)
        if request.has_begun or (status in DEPENDS_ON_DAEMON and request.demand.kind is not Kind.CONTROL):
            return self._continue(request)
        self._end(Refuse(request))

    def on_ended(self, request: Request) -> None:
        """The response is complete, or its client is gone."""
        while request.attempt is not None:
            self._close(request)
        self._requests.pop(request, None)
        self.held.pop(request, None)
        if self._trials.clear_suspicion(request):
            self._place_held()

    def shut_down(self) -> None:
        self.held.clear()
        for request in tuple(self._requests):
            self._end(Fail(request, Loss.SHUTDOWN, "the gateway has stopped"))

    def count_waiting(self) -> int:
        """Count the held requests, and those whose daemon has stopped working on them."""
        return sum(self.is_waiting(one) for one in self._requests if one.demand.kind is not Kind.CONTROL)

    def is_waiting(self, request: Request) -> bool:
        """Return whether no daemon works on the request."""
        return request.attempt is None or self.now - request.progress_at >= self._timeouts.silence_s / 2

    # Decisions

    def _review(self, request: Request, attempt: Attempt) -> None:
        """Leave a daemon that does not work on the request, but only for one that would."""
        reason, can_move = self._find_reason_to_leave(request, attempt), request.can_move
        if reason is None:
            return
        if request.fallback is not None or (can_move and attempt.state is ServerState.HANDING_OVER):
            request.stalls[attempt.daemon] += reason is Move.STALLED
            return self._leave(request, reason)
        daemon = self._choose(request, by_choice=reason) if can_move else None
        if daemon is None:
            return self._fail_if_overdue(request)
        request.stalls[attempt.daemon] += reason is Move.STALLED
        if reason is Move.SILENT or not request.has_begun:
            return self._leave(request, reason)
        self._trials.on_closed(request)
        attempt.leaves_for, request.fallback = reason, attempt
        self._open(request, daemon)

    def _find_reason_to_leave(self, request: Request, attempt: Attempt) -> Move | None:
        if self.now - attempt.heard_at >= self._timeouts.silence_s:
            return Move.SILENT
        if request.demand.kind is not Kind.GENERATION:
            return None
        if attempt.state is ServerState.HANDING_OVER:
            return Move.STOPPING
        stalled_s = self.now - max(request.progress_at, attempt.opened_at)
        if attempt.state is ServerState.UNAVAILABLE or stalled_s >= attempt.patience_s:
            return Move.STALLED
        return Move.STOPPING if attempt.state is ServerState.STOPPING and request.has_begun else None

    def _leave(self, request: Request, reason: Move, *, was_sent: bool = True) -> None:
        attempt = request.attempt
        assert attempt is not None
        has_died = attempt.is_accepted and reason in (Move.BROKEN, Move.SILENT)
        is_culprit = has_died and self._trials.on_loss(request)
        if (has_died or attempt.has_worked) and request.fallback is None:
            self._actions.append(Moved(request, attempt.daemon, reason))
        request.left[attempt.daemon] = self._polls
        self._close(request)
        if is_culprit:
            message = f"{request.losses} servers died while they had this request, so it is not retried"
            self._end(Fail(request, Loss.SUSPECT, message))
        elif was_sent:
            self._continue(request)
        else:
            self._place(request)

    def _continue(self, request: Request) -> None:
        """Decide what follows an attempt."""
        if request.attempt is not None:
            return  # it is back with its fallback
        if request.can_move:
            self._place(request)
        elif not request.has_begun and request.refused_by:
            self._end(Refuse(request))
        elif request.is_forgotten:
            self._end(Fail(request, Loss.MEMORY, "its daemon failed, and the gateway had no memory to move it"))
        elif request.is_distrusted:
            self._end(Fail(request, Loss.MISMATCH, DISTRUST_MESSAGE))
        else:
            self._end(Fail(request, Loss.NO_UPSTREAM, "the daemon failed before the response was complete"))

    def _place_held(self) -> None:
        for request in tuple(self.held):
            if request in self.held:
                self._place(request)

    def _place(self, request: Request) -> None:
        if request not in self._requests or request.attempt is not None:
            return  # an earlier decision of the same pass has dealt with it
        if request.is_forgotten:
            return self._continue(request)
        if (daemon := self._choose(request)) is not None:
            return self._open(request, daemon)
        self.held[request] = None
        daemons = self.daemons.values()
        if request.demand.kind is Kind.CONTROL and all(one.polled and not one.is_reachable for one in daemons):
            self._end(Fail(request, Loss.NO_UPSTREAM, "no daemon is reachable"))
        elif not request.demand.may_wait and all(one.polled for one in daemons):
            self._end(Fail(request, Loss.NO_UPSTREAM, "its daemon does not respond"))
        elif request.refused_by and not self._is_worth_waiting(request):
            mismatch = Fail(request, Loss.MISMATCH, "no daemon can continue what the client has received")
            self._end(mismatch if request.has_begun else Refuse(request))
        else:
            self._fail_if_overdue(request)

    def _is_worth_waiting(self, request: Request) -> bool:
        """After a refusal, a request waits for a daemon that could continue it, has room for it, or has its store."""
        capable = find_capable(self.daemons.values(), request)
        if request.has_begun or any(one.is_ready for one in capable):  # the latter only lacks a poll
            return bool(capable)
        if request.is_too_long:
            return any(one.is_expected for one in capable)
        if request.demand.stored_id is None or set(request.refused_by.values()) != {HTTPStatus.NOT_FOUND}:
            return False
        return any(
            one.status.state is not ServerState.STOPPING if one.status else one.is_silent and one.is_expected
            for one in capable
        )

    def _fail_if_overdue(self, request: Request) -> None:
        is_brief = request.demand.kind is Kind.CONTROL and request.can_move
        timeout_s = self._timeouts.silence_s if is_brief else self._timeouts.hold_s
        if not is_brief and self._has_starting_daemon(request):
            request.served_at = self.now
        if self.now - request.served_at >= timeout_s and self.now > request.served_at:
            self._end(Fail(request, Loss.NO_UPSTREAM, f"no daemon could take the request for {timeout_s:g} s"))

    def _has_starting_daemon(self, request: Request) -> bool:
        """A start has its own timeout. Starting over and over is no progress, so only the first start counts."""
        starting = [one for one in self.daemons.values() if one.is_starting and not one.has_failed_start]
        if any(one.last_status is None or not one.last_status.weights for one in starting):
            return True  # what it will serve is not known yet
        return bool(starting) and not set(starting).isdisjoint(find_capable(self.daemons.values(), request))

    def _choose(self, request: Request, by_choice: Move | None = None) -> Daemon | None:
        """A request that leaves by choice needs a better daemon. Any other also takes one that may recover."""
        if not self._trials.may_start(request):
            return None
        available = [one for one in find_capable(self.daemons.values(), request) if is_available(one, request)]
        if (owner := self._stored_on.get(request.demand.stored_id or "")) in available:
            available = [one for one in available if one is owner]
        if request.demand.kind is Kind.GENERATION:
            better = [one for one in available if self._is_working(one)]
            if by_choice is Move.STOPPING:
                better = [one for one in better if one.weight and one.status and one.status.has_room]
            available = better if better or by_choice else available
        return choose_daemon(available, request) if available else None

    def _is_working(self, daemon: Daemon) -> bool:
        return daemon.status is not None and daemon.status.stalled_s < self._timeouts.silence_s / 2

    # Bookkeeping

    def _hear(self, request: Request) -> Attempt:
        assert request.attempt is not None
        request.attempt.heard_at = self.now
        return request.attempt

    def _open(self, request: Request, daemon: Daemon) -> None:
        self.held.pop(request, None)
        # If a daemon has recovered from the request's last stay, the request may itself take long steps.
        doublings = request.stalls[daemon] if self._is_working(daemon) else 0
        request.attempt = Attempt(daemon, self.now, self.now, self._timeouts.silence_s * 2**doublings)
        daemon.in_flight += request.demand.kind is not Kind.CONTROL
        daemon.conversations[request.demand.conversation] += 1
        self._trials.on_opened(request)
        self._actions.append(Open(request, request.attempt))

    def _close(self, request: Request) -> None:
        assert request.attempt is not None
        self._release(request, request.attempt)
        self._trials.on_closed(request)
        request.attempt, request.fallback = request.fallback, None
        if request.attempt is not None:
            request.attempt.heard_at = self.now

    def _release(self, request: Request, attempt: Attempt) -> None:
        daemon, conversation = attempt.daemon, request.demand.conversation
        if request.has_begun and attempt.has_worked:
            request.computed_by[daemon] = self.now
        daemon.in_flight -= request.demand.kind is not Kind.CONTROL
        daemon.conversations[conversation] -= 1
        if not daemon.conversations[conversation]:
            del daemon.conversations[conversation]
        self._actions.append(Close(request, attempt))

    def _end(self, action: Refuse | Fail) -> None:
        self.on_ended(action.request)
        self._actions.append(action)
