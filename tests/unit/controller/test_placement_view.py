"""The bodies of `/placement` and `/recoveries`."""

import json
from collections.abc import AsyncIterator
from types import SimpleNamespace

import httpx
import numpy as np
import pytest

from elastic_daemon.api.group_reports import MAX_RECOVERIES, RecoveryHistory
from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.controller.health_report import PlacementView
from elastic_daemon.controller.placement import EMPTY, Placement, copies, expert_safety, initial
from elastic_daemon.controller.protocol import RecoveryKind, RecoveryReport, RequestCounts
from tests.support.messages import numbers_in
from tests.unit.api.fake_control_plane import FakeControlPlane

# Two layers of three experts. Rank 5 holds expert 0 of layer 0 twice, which is one copy.
SMALL = Placement(
    3,
    {
        2: np.array([[0, 1], [0, 1]]),
        5: np.array([[0, 0], [1, 2]]),
        7: np.array([[2, EMPTY], [2, 1]]),
    },
)


def test_all_layers() -> None:
    assert PlacementView(4, SMALL, (2, 5, 7)).to_json() == {
        "epoch": 4,
        "layers": 2,
        "layer": None,
        "experts": 3,
        "slots_per_rank": 2,
        "ranks": [2, 5, 7],
        "held": [[2, 2, 0], [1, 1, 1], [0, 1, 2]],
        "fewest": [1, 1, 1],
        "copies": [0, 3, 2, 1],
        "sole": [2, 0, 1],
        "host_copies": 0,
    }


def test_one_layer() -> None:
    body = PlacementView(4, SMALL, (2, 5, 7)).to_json(1)
    assert (body["layer"], body["held"]) == (1, [[1, 1, 0], [0, 1, 1], [0, 1, 1]])
    assert (body["fewest"], body["copies"], body["sole"]) == ([1, 3, 2], [0, 1, 1, 1], [1, 0, 0])


def test_lost_rank_is_not_counted() -> None:
    body = PlacementView(5, SMALL, (5, 7)).to_json()
    assert (body["ranks"], body["fewest"]) == ([5, 7], [0, 0, 1])
    assert body["copies"] == [2, 2, 2]
    assert body["sole"] == [1, 1]


def test_a_copy_in_host_memory_makes_an_expert_safe() -> None:
    view = PlacementView(4, SMALL, (2, 5, 7), {"": {(0, 1), (1, 0)}, "b": {(1, 0), (1, 1)}})
    assert view.to_json()["sole"] == [0, 0, 1]
    assert (view.to_json()["host_copies"], view.to_json(1)["host_copies"]) == (3, 2)
    assert view.to_json()["fewest"] == [1, 1, 1], "host copies are not counted here"


@pytest.mark.parametrize(("experts", "layers", "ranks", "slots"), [(16, 4, 4, 8), (60, 3, 7, 11), (256, 58, 72, 4)])
def test_counts_match_the_placement(experts: int, layers: int, ranks: int, slots: int) -> None:
    placement = initial(experts, layers, range(ranks), slots)
    body = PlacementView(1, placement, placement.ranks).to_json()
    assert body["fewest"] == copies(placement).min(axis=0).tolist()
    assert sum(body["copies"]) == experts * layers
    assert sum(body["sole"]) == body["copies"][1]
    assert min(body["fewest"]) - 1 == expert_safety(placement)


def test_body_is_small_for_a_large_model() -> None:
    """58 layers of 256 experts on 72 ranks: the page has to load in a second."""
    placement = initial(256, 58, range(72), 4)
    body = json.dumps(PlacementView(1, placement, placement.ranks).to_json(), separators=(",", ":"))
    assert len(body) < 60_000


def test_is_same() -> None:
    view = PlacementView(4, SMALL, (2, 5))
    assert view.is_same(PlacementView(4, SMALL, (2, 5)))
    others = PlacementView(5, SMALL, (2, 5)), PlacementView(4, SMALL, (2,))
    copied = PlacementView(4, SMALL, (2, 5), {"": {(0, 0)}})
    assert not any(view.is_same(other) for other in (None, *others, copied))


@pytest.fixture
def plane() -> FakeControlPlane:
    return FakeControlPlane()


@pytest.fixture
async def client(plane: FakeControlPlane) -> AsyncIterator[httpx.AsyncClient]:
    transport = httpx.ASGITransport(make_control_app(plane))
    async with httpx.AsyncClient(transport=transport, base_url="http://daemon") as client:
        yield client


async def test_placement_follows_the_group(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    before = (await client.get("/placement")).json()
    assert (before["ranks"], before["layers"], before["experts"]) == ([0, 1, 2, 3], 2, 16)
    body = (await client.get("/placement", params={"layer": 1})).json()
    assert {count for row in body["held"] for count in row} <= {0, 1}
    plane.lose(2)
    after = (await client.get("/placement")).json()
    assert (after["ranks"], after["epoch"]) == ([0, 1, 3], before["epoch"] + 1)
    assert min(after["fewest"]) >= 1


async def test_invalid_layer_is_rejected(client: httpx.AsyncClient) -> None:
    for layer in (-1, 2):
        response = await client.get("/placement", params={"layer": layer})
        message = response.json()["error"]["message"]
        assert response.status_code == 400 and "layer" in message and str(layer) in message
        assert numbers_in(message)[:2] == [0, 1], "the valid range"
    assert (await client.get("/placement", params={"layer": "x"})).status_code == 422


async def test_before_the_first_group(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    plane.controller = None
    response = await client.get("/placement")
    assert (response.status_code, response.headers["retry-after"]) == (503, "5")


async def test_recoveries(plane: FakeControlPlane, client: httpx.AsyncClient) -> None:
    seconds = {"detect": 0.01, "total": 0.05}
    report = RecoveryReport(3, RecoveryKind.SHRINK, (2,), "killed", seconds, RequestCounts(4, 2, 1, 0))
    plane.recoveries.record(report, 3, 1e9)
    assert (await client.get("/recoveries")).json() == [
        {
            "epoch": 3,
            "kind": "shrink",
            "ranks": [2],
            "cause": "killed",
            "seconds": seconds,
            "requests": {"kept": 4, "replayed": 2, "restarted": 1, "lost": 0},
            "tokens": {"restored": 0, "recomputed": 0},
            "active": 3,
            "ended": "2001-09-09T01:46:40.000+00:00",
            "fault": True,
            "longest_wait_s": 0.05,
        }
    ]


def test_last_fault_stays_in_view_after_the_rejoin():
    history = RecoveryHistory()
    history.record(RecoveryReport(2, RecoveryKind.SHRINK, (1,), "hung", {}, None), 1, 1e9)
    history.record(RecoveryReport(3, RecoveryKind.GROW, (1,), "rank 1 joins", {}, None, has_fault=False), 2, 1e9 + 1)
    assert (history.latest["last_fault"]["cause"], history.latest["last_recovery"]["epoch"]) == ("hung", 3)


def test_a_moved_request_that_waits_beyond_the_rejoin_counts_for_the_fault():
    history = RecoveryHistory()
    for epoch, kind in ((2, RecoveryKind.SHRINK), (3, RecoveryKind.GROW)):
        report = RecoveryReport(epoch, kind, (1,), "", {"total": 0.05}, None, has_fault=epoch == 2)
        history.record(report, 1, 1e9 + 2 * epoch)
    for seconds, now in ((0.1, 6.2), (3.0, 7.2), (0.2, 7.3)):
        history.add_wait(seconds, 1e9 + now)
    assert [row["longest_wait_s"] for row in history.to_json()] == [3.0, 0.1]
    assert history.latest["last_fault"]["longest_wait_s"] == 3.0


def test_recoveries_are_kept_up_to_a_limit() -> None:
    history = RecoveryHistory()
    for epoch in range(MAX_RECOVERIES + 3):
        history.record(RecoveryReport(epoch, RecoveryKind.GROW, (), "", {}, None), 4, 1e9)
    assert [row["epoch"] for row in history.to_json()] == list(range(3, MAX_RECOVERIES + 3))


def test_tokens_reach_the_recovery_that_removed_their_rank_and_outlive_the_supervisor() -> None:
    lines: list[bytes] = []
    store = SimpleNamespace(append=lines.append, lines=lambda: lines)
    history = RecoveryHistory(store)
    history.add_tokens(8, {"restored": 5000})
    history.discard_tokens([8])  # its first drain was canceled
    history.add_tokens(8, {"restored": 100, "recomputed": 1})
    for epoch, lost in ((2, 7), (3, 8)):
        history.record(RecoveryReport(epoch, RecoveryKind.SHRINK, (), "", {}, None), 3, 1e9, [lost])
    history.add_tokens(7, {"restored": 20, "recomputed": 2})
    history.add_tokens(7, {"restored": 30, "recomputed": 3})
    expected = [{"restored": 50, "recomputed": 5}, {"restored": 100, "recomputed": 1}]
    assert [row["tokens"] for row in history.to_json()] == expected
    successor = RecoveryHistory(store)
    assert successor.to_json() == history.to_json()
