"""The daemon's side of the protocol in docs/watchdog.md, tested over HTTP and with the watchdog's own parser."""

import dataclasses
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest
from fastapi import FastAPI

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import REASON_NOT_LISTED
from elastic_daemon.controller.membership import Status
from elastic_daemon.node.watchdog.gpus import GpuAllowList, ListedGpu
from elastic_daemon.node.watchdog.reports import GpusBody
from elastic_daemon.node.watchdog.routes import build_watchdog_app
from tests.unit.controller.test_health import view
from tests.unit.node.watchdog.fake_supervisor import FakeSupervisor, verdict_body
from watchdog.bindings import Binding, parse_bindings
from watchdog.system.clock import steady_time


@pytest.fixture
def supervisor() -> FakeSupervisor:
    return FakeSupervisor()


@pytest.fixture
async def client(supervisor: FakeSupervisor, tmp_path: Path) -> AsyncIterator[httpx.AsyncClient]:
    handler = supervisor.make_handler(tmp_path)
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(build_watchdog_app(FastAPI(), handler)), base_url="http://daemon"
    ) as client:
        yield client


async def put(client: httpx.AsyncClient, **changes: Any) -> httpx.Response:
    verdict = verdict_body(**changes)
    return await client.put(f"/watchdog/verdicts/{verdict['id']}", json=verdict)


async def test_watchdog_can_parse_the_bindings(client: httpx.AsyncClient, tmp_path: Path) -> None:
    response = await client.get("/watchdog/bindings")
    bindings = parse_bindings(response.json())
    assert (bindings.epoch, bindings.min_ranks, bindings.released) == (7, 2, {})
    assert bindings.instance
    pages = tmp_path / "heartbeats"
    assert bindings.ranks == (
        Binding(0, 1, "GPU-a", (4711,), pages / "rank-1.page"),
        Binding(1, 5, "GPU-b", (4712,), pages / "rank-5.page"),
    )


async def test_bindings_before_the_engine_is_configured(client: httpx.AsyncClient, supervisor: FakeSupervisor) -> None:
    supervisor.health = None
    bindings = parse_bindings((await client.get("/watchdog/bindings")).json())
    assert (bindings.epoch, bindings.ranks) == (0, ())


async def test_release_appears_in_bindings_with_its_time(supervisor: FakeSupervisor, tmp_path: Path) -> None:
    handler = supervisor.make_handler(tmp_path)
    before = steady_time()
    handler.release_gpu("GPU-b")
    assert before <= parse_bindings(handler.bindings()).released["GPU-b"] <= steady_time()
    first = handler.bindings()["released"]["GPU-b"]
    handler.release_gpu("GPU-b")
    assert handler.bindings()["released"]["GPU-b"] > first, "a second release clears later failures too"


async def test_gpu_verdict_is_dispatched_once(client: httpx.AsyncClient, supervisor: FakeSupervisor) -> None:
    for _ in range(2):
        assert (await put(client)).status_code == 204
    (dispatched,) = supervisor.dispatched
    assert isinstance(dispatched, p.TelemetryVerdict)
    assert (dispatched.subject, dispatched.ranks, dispatched.verdict, dispatched.act) == (
        "GPU-b",
        ((1, 5),),
        p.VerdictKind.EXCLUDE,
        True,
    )
    assert dispatched.reason == "xid 79: GPU has fallen off the bus"
    assert 0.15 < time.monotonic() - dispatched.at < 5
    (event,) = supervisor.events.since(0)
    assert (event["event"], event["gpu"], event["verdict"], event["evidence"][0]["count"]) == (
        "verdict", "GPU-b", "exclude", 1,
    )  # fmt: skip
    metric = 'elastic_watchdog_verdicts_total{signal="xid:79",verdict="exclude"} 1.0'
    assert metric in supervisor.metrics.render(view())


@pytest.mark.parametrize(
    ("verdict", "cleared"),
    [
        ({"gpu": "GPU-b"}, [5]),
        ({"gpu": "GPU-c"}, [3]),  # its rank has already crashed
        ({"gpu": "GPU-b", "verdict": "suspect", "act": False}, []),
        ({"gpu": "GPU-b", "verdict": "restart-rank"}, []),
        ({"gpu": ..., "rank": 1, "incarnation": 5}, []),
    ],
)
async def test_only_a_gpu_failure_explains_a_rank_exit(client, supervisor, verdict, cleared) -> None:
    assert (await put(client, **verdict)).status_code == 204
    assert supervisor.cleared == cleared


async def test_any_gpu_of_a_tp_rank_explains_its_exit(client, supervisor) -> None:
    tp_rank = dataclasses.replace(supervisor.health.ranks[1], gpus=("GPU-b", "GPU-d"))
    supervisor.health = dataclasses.replace(supervisor.health, ranks=(supervisor.health.ranks[0], tp_rank))
    await put(client, gpu="GPU-d")
    assert supervisor.cleared == [5]


async def test_repeated_verdict_is_accepted_in_a_later_epoch(
    client: httpx.AsyncClient, supervisor: FakeSupervisor
) -> None:
    await put(client)
    assert supervisor.health is not None
    supervisor.health = dataclasses.replace(supervisor.health, epoch=8)
    assert (await put(client)).status_code == 204
    assert len(supervisor.dispatched) == 1


async def test_rank_verdict_is_dispatched(client: httpx.AsyncClient, supervisor: FakeSupervisor) -> None:
    response = await put(client, gpu=..., rank=1, incarnation=5, verdict="restart-rank", signal="hung", reason="behind")
    assert response.status_code == 204
    (dispatched,) = supervisor.dispatched
    assert isinstance(dispatched, p.TelemetryVerdict)
    assert (dispatched.ranks, dispatched.reason) == (((1, 5),), "hung: behind")


async def test_held_verdict_includes_the_hold_reason(client: httpx.AsyncClient, supervisor: FakeSupervisor) -> None:
    await put(client, act=False, held="observe mode")
    (dispatched,) = supervisor.dispatched
    assert isinstance(dispatched, p.TelemetryVerdict)
    assert not dispatched.act
    assert dispatched.reason.endswith("[observe mode]")


async def test_verdict_on_gpu_without_ranks_affects_none(client: httpx.AsyncClient, supervisor: FakeSupervisor) -> None:
    for number, gpu in enumerate(("GPU-c", "GPU-elsewhere")):
        assert (await put(client, gpu=gpu, id=f"5f0c-{number}")).status_code == 204
    assert [dispatched.ranks for dispatched in supervisor.dispatched if isinstance(dispatched, p.TelemetryVerdict)] == [
        (),
        (),
    ]


async def test_verdict_age_is_clamped(client: httpx.AsyncClient, supervisor: FakeSupervisor) -> None:
    await put(client, at=time.time() - 7200)
    await put(client, at=time.time() + 7200, id="5f0c-2")
    old, future = (dispatched.at for dispatched in supervisor.dispatched if isinstance(dispatched, p.TelemetryVerdict))
    assert 59 < time.monotonic() - old < 65
    assert time.monotonic() - future < 5


@pytest.mark.parametrize(
    ("changes", "status", "message"),
    [
        ({"epoch": 6}, 409, "epoch 6"),
        ({"gpu": ..., "rank": 1, "incarnation": 4}, 404, "incarnation 4"),
        ({"gpu": ..., "rank": 2, "incarnation": 3}, 404, "incarnation 3"),
        ({"rank": 1, "incarnation": 5}, 422, "either gpu, or rank"),
        ({"gpu": ..., "rank": 1}, 422, "either gpu, or rank"),
        ({"gpu": ..., "rank": 1, "incarnation": 5, "of_host": True}, 422, "of_host"),
        ({"verdict": "explode"}, 422, "verdict"),
        ({"act": ...}, 422, "act"),
        ({"epoch": "seven"}, 422, "epoch"),
    ],
)
async def test_invalid_verdicts_are_rejected(
    client: httpx.AsyncClient, supervisor: FakeSupervisor, changes: dict[str, Any], status: int, message: str
) -> None:
    response = await put(client, **changes)
    assert response.status_code == status
    assert message in response.json()["error"]["message"]
    assert not supervisor.dispatched


async def test_mismatched_id_and_malformed_body_are_rejected(
    client: httpx.AsyncClient, supervisor: FakeSupervisor
) -> None:
    assert (await client.put("/watchdog/verdicts/other", json=verdict_body())).status_code == 422
    assert (await client.put("/watchdog/verdicts/5f0c-1", content=b"{")).status_code == 400
    assert (await client.put("/watchdog/verdicts/5f0c-1", json=[])).status_code == 422
    assert not supervisor.dispatched


async def test_verdicts_are_enforced_while_ranks_start(client: httpx.AsyncClient, supervisor: FakeSupervisor) -> None:
    assert supervisor.health is not None
    supervisor.health = dataclasses.replace(supervisor.health, status=Status.STARTING)
    assert (await put(client)).status_code == 204
    (dispatched,) = supervisor.dispatched
    assert isinstance(dispatched, p.TelemetryVerdict)
    assert (dispatched.ranks, dispatched.act) == (((1, 5),), True)


async def test_nothing_is_enforced_before_the_engine_is_configured(
    client: httpx.AsyncClient, supervisor: FakeSupervisor
) -> None:
    """The watchdog retries after 503. Verdicts that need no action are accepted."""
    supervisor.health = None
    assert (await put(client, epoch=0)).status_code == 503
    assert not supervisor.dispatched
    assert (await put(client, epoch=0, verdict="suspect", act=False, id="5f0c-2")).status_code == 204
    assert len(supervisor.dispatched) == 1
    assert (await put(client, epoch=0)).status_code == 503, "a rejected ID does not count as seen"


GPUS: list[dict[str, Any]] = [
    {"uuid": "GPU-a", "index": 0, "fit": True, "reason": "", "verdict": "ok"},
    {"uuid": "GPU-b", "index": 1, "fit": False, "reason": "xid 79: gone", "verdict": "exclude"},
    {"uuid": "GPU-c", "index": None, "fit": True, "reason": "hot", "verdict": "suspect"},
]


async def test_gpu_list_is_dispatched(client: httpx.AsyncClient, supervisor: FakeSupervisor) -> None:
    assert (await client.put("/watchdog/gpus", json={"gpus": GPUS})).status_code == 204
    assert (await client.put("/watchdog/gpus", json={"gpus": []})).status_code == 204
    listed = tuple(p.GpuSeen(g["uuid"], g["fit"], g["reason"], verdict=p.VerdictKind(g["verdict"])) for g in GPUS)
    vanished = tuple(replace(gpu, fit=False, reason=REASON_NOT_LISTED, needs_reboot=True) for gpu in listed)
    assert supervisor.dispatched == [p.GpusSeen(listed), p.GpusSeen(vanished)]


@pytest.mark.parametrize(
    ("payload", "status", "message"),
    [
        ([], 422, ""),
        ({}, 422, "gpus"),
        ({"gpus": [GPUS[0], GPUS[0]]}, 422, "twice"),
        ({"gpus": [{**GPUS[0], "uuid": ""}]}, 422, "uuid"),
        ({"gpus": [{**GPUS[0], "fit": "perhaps"}]}, 422, "fit"),
        ({"gpus": [{**GPUS[0], "verdict": "explode"}]}, 422, "verdict"),
        ({"gpus": [{**GPUS[0], "index": -1}]}, 422, "index"),
        ({"gpus": [{**GPUS[0], "slot": ""}]}, 422, "slot"),
    ],
)
async def test_invalid_gpu_lists_are_rejected(
    client: httpx.AsyncClient, supervisor: FakeSupervisor, payload: Any, status: int, message: str
) -> None:
    response = await client.put("/watchdog/gpus", json=payload)
    assert response.status_code == status
    assert message in response.json()["error"]["message"]
    assert (await client.put("/watchdog/gpus", content=b"{")).status_code == 400
    assert not supervisor.dispatched


async def test_gpu_list_is_rejected_before_the_node_has_started(supervisor: FakeSupervisor, tmp_path: Path) -> None:
    app = build_watchdog_app(FastAPI(), supervisor.make_handler(tmp_path, started=False))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://daemon") as client:
        assert (await client.put("/watchdog/gpus", json={"gpus": GPUS})).status_code == 503
    assert not supervisor.dispatched


def test_vanished_gpu_stays_listed_as_unfit_until_another_replaces_it(supervisor, tmp_path):
    handler = supervisor.make_handler(tmp_path)
    handler.gpus.initial = "GPU-a", "GPU-b"
    for listed in ("a", "a", "ac"):
        handler.on_gpus(GpusBody(gpus=[{"uuid": f"GPU-{name}", "fit": True, "verdict": "ok"} for name in listed]))
    seen = [{gpu.uuid[-1]: gpu.fit for gpu in event.gpus} for event in supervisor.dispatched]
    assert seen == [{"a": True, "b": False}] * 2 + [{"a": True, "c": True}]


def test_only_own_gpus_may_be_reset_or_need_a_reboot(supervisor, tmp_path):
    handler = supervisor.make_handler(tmp_path, GpuAllowList("GPU-a"))
    assert not parse_bindings(handler.bindings()).resettable
    handler.on_gpus(GpusBody(gpus=[{**gpu, "needs_reboot": True} for gpu in GPUS]))
    assert [(gpu.uuid, gpu.needs_reboot) for gpu in supervisor.dispatched[0].gpus] == [("GPU-a", True)]
    assert parse_bindings(handler.bindings()).resettable == {"GPU-a"}
    supervisor.automation = False
    assert not parse_bindings(handler.bindings()).resettable


async def test_foreign_gpus_are_filtered_and_reported_once(supervisor: FakeSupervisor, tmp_path: Path) -> None:
    allowed = GpuAllowList("0")
    assert allowed.initialize([ListedGpu(0, "GPU-a", "slot-0"), ListedGpu(1, "GPU-b", "slot-1")]) == ("GPU-a",)
    app = build_watchdog_app(FastAPI(), supervisor.make_handler(tmp_path, allowed))
    rows = [{**gpu, "slot": f"slot-{index}"} for index, gpu in enumerate(GPUS)]
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://daemon") as client:
        for _ in range(2):
            assert (await client.put("/watchdog/gpus", json={"gpus": rows})).status_code == 204
    assert supervisor.dispatched == [p.GpusSeen((p.GpuSeen("GPU-a", True),))] * 2
    [event] = supervisor.events.since(0)
    assert (event["event"], event["gpu"], event["slot"]) == ("gpu_not_ours", "GPU-c", "slot-2")


async def test_routes_return_404_with_watchdog_off() -> None:
    transport = httpx.ASGITransport(build_watchdog_app(FastAPI(), None))
    async with httpx.AsyncClient(transport=transport, base_url="http://daemon") as client:
        assert (await client.get("/watchdog/bindings")).status_code == 404
        assert "--watchdog off" in (await client.put("/watchdog/verdicts/1", json=verdict_body())).text
        assert "--watchdog off" in (await client.put("/watchdog/gpus", json={"gpus": GPUS})).text


async def test_verdict_affects_ranks_by_their_current_gpu(
    client: httpx.AsyncClient, supervisor: FakeSupervisor
) -> None:
    assert supervisor.health is not None
    ranks = (dataclasses.replace(supervisor.health.ranks[0], gpus=("GPU-b",)), *supervisor.health.ranks[1:])
    supervisor.health = dataclasses.replace(supervisor.health, ranks=ranks)
    await put(client)
    (dispatched,) = supervisor.dispatched
    assert isinstance(dispatched, p.TelemetryVerdict)
    assert dispatched.ranks == ((0, 1), (1, 5))
