"""Finds the daemons that can serve a request, and chooses one. All workers and gateways choose alike."""

import math
from collections.abc import Collection, Sequence
from http import HTTPStatus
from typing import Final

from xxhash import xxh3_64_intdigest

from elastic_daemon.gateway.decisions.protocol import Daemon, Kind, Request
from elastic_daemon.wire.tunnel import ServerStatus

MAX_SHARED: Final = 4
"""A conversation has few requests at a time. More than this many are a batch with one prompt, and spread."""


def find_capable(daemons: Collection[Daemon], request: Request) -> list[Daemon]:
    """Return the daemons that could serve the request when they were last seen, and have not refused it."""
    if request.demand.url is not None:
        return [one for one in daemons if one.url == request.demand.url and one not in request.refused_by]
    if request.demand.kind is Kind.CONTROL:
        return list(daemons)
    known = {one: one.last_status for one in daemons if one.last_status is not None}
    if request.has_begun:
        capable = [one for one, status in known.items() if _can_continue(status, request)]
    elif request.demand.stored_id is None or not (capable := [one for one in known if known[one].stores_responses]):
        listed = [one for one in known if one.weight]
        capable = [one for one in listed if _can_begin(known[one], request)]
        unseen = [one for one in daemons if one not in known]
        wanted = [*capable, *(one for one in unseen if one.weight)]
        if wanted and all(one.polled and not one.is_ready for one in wanted):  # or a crash in a rollout is an outage
            capable += (one for one in known if not one.weight and _can_begin(known[one], request))
        if not (capable or request.refused_by or any(one.is_expected for one in unseen)):
            with_model = [one for one in listed if request.demand.model in known[one].models]
            return with_model or listed  # it gets a daemon's own error
        if not capable and {*request.refused_by.values()} == {HTTPStatus.NOT_FOUND}:
            capable = [one for one in listed if known[one].loads_adapters]  # perhaps since the last poll
    untried = [one for one in capable if one not in request.refused_by]
    return [one for one in untried if known[one].max_model_len > request.refused_context]


def _can_begin(status: ServerStatus, request: Request) -> bool:
    demand = request.demand
    has_model = demand.model is None or demand.model in status.models or _has_retired(status, request)
    return has_model and demand.body_bytes <= status.max_body_bytes


def _has_retired(status: ServerStatus, request: Request) -> bool:
    return (request.demand.model, request.needs.adapter) in status.retired


def _can_continue(status: ServerStatus, request: Request) -> bool:
    return (
        _can_begin(status, request)
        and status.weights == request.weights
        and (
            status.models.get(request.demand.model or "", "") == request.needs.adapter or _has_retired(status, request)
        )
        and status.max_model_len >= request.needs.context
    )


def is_available(daemon: Daemon, request: Request) -> bool:
    """A daemon that the request has left counts again after a poll, because its address can lead to another."""
    if daemon.polled <= request.left.get(daemon, 0):
        return False
    if request.demand.kind is Kind.GENERATION:
        return daemon.is_ready
    return daemon.is_reachable if request.demand.kind is Kind.CONTROL else daemon.status is not None


def choose_daemon(daemons: Sequence[Daemon], request: Request) -> Daemon:
    """Return the conversation's daemon, or else its next one with room.

    This is weighted rendezvous hashing, so a daemon that comes or goes moves only its own conversations.
    """
    daemons = [one for one in daemons if one.is_ready] or daemons
    daemons = [one for one in daemons if one.weight] or daemons
    if len(daemons) == 1 or request.demand.kind is Kind.CONTROL:
        return daemons[0]
    daemons = [one for one in daemons if one.status is not None and one.status.has_room] or daemons
    conversation = request.demand.conversation
    home = max(daemons, key=lambda one: _score(one, conversation))
    if home.conversations[conversation] < MAX_SHARED:
        return home
    return min(daemons, key=lambda one: ((one.conversations[conversation] + 1) / (one.weight or 1), one.in_flight))


def _score(daemon: Daemon, conversation: bytes) -> float:
    uniform = ((xxh3_64_intdigest(daemon.url.encode() + conversation) >> 12) + 0.5) / 2**52
    return (daemon.weight or 1) / -math.log(uniform)
