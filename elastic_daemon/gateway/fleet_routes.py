"""The routes for which one daemon's answer would not be the truth about all: `/health` and `/v1/models`."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from operator import itemgetter
from typing import Any, Final, NamedTuple

from starlette.responses import JSONResponse, Response

from elastic_daemon.gateway.decisions.fleet import assess_fleet, describe_state, is_stalled
from elastic_daemon.gateway.decisions.protocol import Daemon, Demand, Kind
from elastic_daemon.gateway.events import GatewayEvents
from elastic_daemon.gateway.exchange import Exchanges
from elastic_daemon.gateway.metrics import sum_by_reason
from elastic_daemon.gateway.upstreams import POLL_TIMEOUT_S

INCIDENTS: Final = {"last_fault": "ended", "last_exit": "time"}
"""The fields of `/health` that show the latest of all daemons, each with its field for the time."""


class Answer(NamedTuple):
    response: Response
    daemon: Daemon | None


Fetch = Callable[[Demand], Awaitable[Answer]]
"""Sends the client's request as a GET, with its key."""


async def _fetch_now(fetch: Fetch, kind: Kind, url: str | None = None) -> Answer | None:
    """Wait neither for a lost daemon, nor longer than it takes to notice a frozen one."""
    try:
        async with asyncio.timeout(POLL_TIMEOUT_S):
            return await fetch(Demand(kind, may_wait=False, url=url))
    except TimeoutError:
        return None


def _parse_health(answer: Answer | None) -> dict[str, Any]:
    is_json = answer is not None and answer.response.headers.get("content-type") == "application/json"
    body: dict[str, Any] = json.loads(bytes(answer.response.body)) if answer and is_json else {}
    return body if "status" in body else {}


async def report_health(exchanges: Exchanges, events: GatewayEvents, fetch: Fetch) -> Response:
    """Return one daemon's `/health` with the status of the fleet. Each daemon decides whether the key shows more."""
    daemons = list(exchanges.dispatcher.daemons.values())
    asked = [one.url for one in daemons if one.is_reachable and len(daemons) > 1]
    answer, *others = await asyncio.gather(*(_fetch_now(fetch, Kind.CONTROL, url) for url in (None, *asked)))
    body, bodies = _parse_health(answer), dict(zip(asked, map(_parse_health, others), strict=True))
    values = exchanges.metrics.read()
    status, reason = assess_fleet(daemons, held := int(values["requests_held",]))
    own_status = body.get("status", "ok") if len(daemons) == 1 else "ok"
    claims_to_serve = own_status == "degraded" or (own_status == "recovering" and is_stalled(daemons[0]))
    if own_status != "ok" and not (claims_to_serve and status == "unavailable"):
        status, reason = own_status, ""  # the only daemon knows better, unless the gateway gets no work out of it
    if body.keys() != {"status"}:
        own_reason = body.get("reason") if len(daemons) == 1 else None
        body["reason"] = "; ".join(filter(None, (reason, exchanges.dispatcher.names.warning, own_reason)))
        rows = [
            {
                "url": one.url,
                "state": describe_state(one),
                "weight": one.weight,
                "in_flight": int(values["upstream_requests_in_flight", one.url]),
                "reason": bodies.get(one.url, {}).get("reason") or (None if one.status else one.problem),
            }
            for one in daemons
        ]
        for name, time_field in INCIDENTS.items():
            if found := [one[name] | {"daemon": url} for url, one in bodies.items() if one.get(name)]:
                body[name] = max(found, key=itemgetter(time_field))
        shown = answer.daemon.url if "status" in body and answer and answer.daemon else None
        counts = {name: sum_by_reason(values, f"requests_{name}_total").total() for name in ("moved", "lost")}
        body["gateway"] = {"daemons": rows, "shown": shown, "held": held, "last_hold": events.find_last_hold()} | counts
    return JSONResponse(body | {"status": status}, 200 if status in ("ok", "degraded", "recovering") else 503)


async def merge_models(exchanges: Exchanges, fetch: Fetch) -> Response | None:
    """Return the models of all daemons that respond, or None if any of them has all, or none responds."""
    daemons = exchanges.dispatcher.daemons.values()
    names_by_url = {one.url: frozenset(one.status.models) for one in daemons if one.status and one.weight}
    if len(set(names_by_url.values())) < 2:
        return None
    models: dict[str, Any] = {}
    for url, names in names_by_url.items():
        if names <= models.keys():
            continue
        answer = await _fetch_now(fetch, Kind.QUERY, url)
        if answer is None or answer.response.status_code == HTTPStatus.SERVICE_UNAVAILABLE:
            continue
        if answer.response.status_code != HTTPStatus.OK:
            return answer.response
        for model in json.loads(bytes(answer.response.body))["data"]:
            models.setdefault(model["id"], model)
    return JSONResponse({"object": "list", "data": list(models.values())}) if models else None
