"""Individual dashboard components in Chromium, mostly with synthetic data."""

from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.controller.deadlines import Deadline
from elastic_daemon.controller.protocol import AutoscaleReport
from tests.e2e.cluster import Cluster
from tests.e2e.dashboard_page import FIGURES, connection, figure, status
from tests.support.browser import Browser
from tests.support.messages import numbers_in
from watchdog.simulator import Simulator

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def open_dashboard(window: Browser, cluster: Cluster) -> None:
    window.open(f"{cluster.url}/dashboard")
    window.wait(lambda: status(window) == "ok", "the page has loaded")


def advise(window: Browser, health: dict[str, Any], **context: Any) -> dict[str, str]:
    """Return the `status`, `text` and `advice` that the page derives from a `/health` response."""
    script = "const { advise } = await import('./dashboard/advice.js'); return advise(arguments[0], arguments[1])"
    return window.run(script, health, context)


def test_each_state_has_its_own_advice(chromium: Browser, cluster: Cluster) -> None:
    open_dashboard(chromium, cluster)
    real = cluster.health()

    def rows(**states: str) -> list[dict[str, Any]]:
        return [{**real["ranks"][0], "rank": rank, "state": states.get(f"r{rank}", "active")} for rank in range(4)]

    def shown(changes: dict[str, Any], **context: Any) -> dict[str, str]:
        healthy = {"ranks": rows(), "data_parallel_size": {"target": 4, "active": 4}, "survivable_losses": 2}
        return advise(chromium, real | healthy | changes, **context)

    reason = "A test reason"
    degraded = {"status": "degraded", "reason": reason, "data_parallel_size": {"target": 4, "active": 3}}
    excluded = degraded | {"ranks": rows(r2="excluded")}
    recovering = {"status": "recovering", "reason": reason}
    unavailable = {"status": "unavailable", "reason": reason, "ranks": rows(r1="excluded", r2="excluded")}
    cases = {
        "ok": shown({}),
        "automation off": shown({}, automation=False),
        "no redundancy": shown({"survivable_losses": 0}),
        "excluded": shown(excluded),
        "restart pending": shown(excluded | {"doing": f"{Deadline.RANK_RESTART.value}: 2"}),
        "rejoining": shown(degraded | {"ranks": rows(r2="starting")}),
        "draining": shown(degraded | {"ranks": rows(r2="draining")}),
        "recovering": shown(recovering),
        "slow recovery": shown(recovering, lasted=12),
        "unavailable": shown(unavailable),
        "unavailable, starting": shown(unavailable | {"ranks": rows(r1="starting")}),
        "starting": shown({"status": "starting", "reason": reason}),
        "stopping": shown({"status": "stopping", "reason": ""}),
        "silent": shown({}, silence=5),
        "no key": shown({"ranks": None}),
    }
    advice = {name: case["advice"] for name, case in cases.items()}
    assert all(advice.values()) and len(set(advice.values())) == len(advice), advice

    assert sorted(numbers_in(advice["excluded"])) == [2, 3], "release rank 2, or scale to 3"
    assert [numbers_in(advice[name]) for name in ("restart pending", "rejoining", "draining")] == [[2]] * 3
    assert numbers_in(advice["unavailable, starting"]) == [1]
    assert 12 in numbers_in(advice["slow recovery"])
    assert sorted(numbers_in(cases["excluded"]["text"])) == [3, 4]
    texts = [cases[name]["text"] for name in ("excluded", "recovering", "unavailable", "starting")]
    assert all(reason in text for text in texts) and len(set(texts)) == len(texts)
    assert (cases["stopping"]["status"], cases["silent"]["status"]) == ("stopping", "silent")


def test_rank_without_a_gpu_has_its_own_advice(chromium: Browser, tmp_path: Path) -> None:
    """The page recognizes this state by the daemon's `reason`, so the test takes that from a real daemon."""
    with Cluster(tmp_path / "run", "-dp", "2", "--restore", "auto") as cluster, Simulator.open(tmp_path / "run") as sim:
        open_dashboard(chromium, cluster)
        cluster.wait_for_watchdog(2)
        sim.lose(1)
        cluster.wait_for(lambda: cluster.events("rank_waits_for_gpu") and cluster.health()["status"] == "degraded")
        health = cluster.health()
        assert advise(chromium, health)["advice"] != advise(chromium, health | {"reason": ""})["advice"]


def test_figures_come_from_totals(chromium: Browser, cluster: Cluster) -> None:
    """Summing the listed recoveries would miss old ones, and requests lost in a front end crash."""
    open_dashboard(chromium, cluster)
    requests = {"kept": 9000, "replayed": 700, "restarted": 70, "moved": 3, "lost": 5, "refused": 0}

    def shown(totals: Any) -> dict[str, str]:
        found: list[str] = chromium.run(
            """
            const { showFigures } = await import('./dashboard/figures.js');
            const parent = document.createElement('dl');
            showFigures(parent, { health: arguments[0], recoveries: [], totals: arguments[1] });
            return [...parent.children].map(
              (node) => [node.querySelector('.figure').textContent, node.dataset.tone].join('|'));
            """,
            cluster.health(),
            totals,
        )
        return dict(zip(FIGURES, found, strict=True))

    def gap(*counts: tuple[str, int]) -> str:
        histogram = {"buckets": dict(counts), "count": max(count for _, count in counts), "sum": 1.0}
        return shown({"requests": requests, "client_gap": histogram})["client_gap"]

    none = ("0.1", 0), ("+Inf", 0)
    row = shown({"requests": requests, "client_gap": {"buckets": dict(none), "count": 0, "sum": 0.0}})
    assert (row["kept"], row["replayed"], row["lost"], row["client_gap"]) == ("9000|", "770|", "5|bad", "—|")
    assert gap(("0.1", 98), ("0.2", 99), ("10.0", 100), ("+Inf", 100)) == "≤ 200 ms|"
    beyond_last_bucket = gap(("0.1", 0), ("+Inf", 1))
    assert beyond_last_bucket not in ("—|", "|") and not beyond_last_bucket.startswith("≤")
    assert shown(None)["kept"] == "—|", "not loaded yet"


def test_autoscaling_adds_its_figures(chromium: Browser, cluster: Cluster) -> None:
    open_dashboard(chromium, cluster)
    script = """
        const { showFigures } = await import('./dashboard/figures.js');
        const parent = document.createElement('dl');
        showFigures(parent, { health: arguments[0], recoveries: [], totals: null });
        return [...parent.querySelectorAll('.figure')].map((node) => node.textContent);
    """
    for report, expected in (
        (AutoscaleReport("on", True, 4.26, 5, 0, 4, 3, 6, 1.5, ""), ["on", "4.3", "4", "5", "1.50"]),
        (AutoscaleReport("on", False, None, 4, 0, 4, 3, 6, 0.0, ""), ["paused", "—", "4", "4", "0.00"]),
    ):
        assert chromium.run(script, cluster.health() | {"autoscale": asdict(report)})[len(FIGURES) :] == expected


def test_dense_tiles_show_the_gpu_and_fit_a_phone(chromium: Browser, cluster: Cluster) -> None:
    open_dashboard(chromium, cluster)
    health = cluster.health()
    rows = [{**health["ranks"][0], "rank": rank, "gpu": f"GPU-{rank:08d}-0000"} for rank in range(24)]
    chromium.resize(360, 780, mobile=True)
    tiles = chromium.run(
        """
        const { showTiles } = await import('./dashboard/tiles.js');
        const parent = document.createElement('ul');
        parent.className = 'tiles';
        document.querySelector('#tiles').after(parent);
        showTiles(parent, arguments[0], null, () => {});
        const seen = (node) => (node.offsetParent ? node.innerText : '');
        return [...parent.children].map((tile) => {
          const gpu = tile.querySelector('.gpu');
          const heights = [...tile.querySelectorAll('button')].map((node) => node.getBoundingClientRect().height);
          return [parent.className, seen(gpu), gpu.title, seen(tile.querySelector('.pid')), Math.min(...heights)];
        });
        """,
        {**health, "ranks": rows},
    )
    assert [tile[1:3] for tile in tiles] == [[row["gpu"][:12], row["gpu"]] for row in rows]
    assert {(tile[0], tile[3]) for tile in tiles} == {("tiles dense", "")}
    assert min(tile[4] for tile in tiles) > 39.9
    chromium.wait(lambda: chromium.width() == 360, "no horizontal overflow")


def test_totals_are_fetched_again_after_a_failure(chromium: Browser, cluster: Cluster) -> None:
    chromium.cdp("Network.enable")
    chromium.cdp("Network.setBlockedURLs", urls=["*/totals"])
    chromium.open(f"{cluster.url}/dashboard")
    chromium.wait(lambda: figure(chromium, "kept") == "—", "a placeholder")
    chromium.wait(lambda: status(chromium) == "ok", "the rest of the page loads")
    chromium.cdp("Network.setBlockedURLs", urls=[])
    chromium.wait(lambda: figure(chromium, "kept").isdecimal(), "the totals arrive")


def test_page_polls_without_an_event_stream(chromium: Browser, cluster: Cluster) -> None:
    chromium.cdp("Network.enable")
    chromium.cdp("Network.setBlockedURLs", urls=["*/events?since=*"])
    chromium.open(f"{cluster.url}/dashboard")
    chromium.wait(lambda: connection(chromium) == "polling", "the page shows that it polls")
    polls = "return performance.getEntriesByType('resource').filter((part) => part.name.endsWith('/health')).length"
    before = chromium.run(polls)
    chromium.wait(lambda: chromium.run(polls) >= before + 3, "three more polls")
    assert status(chromium) == "ok" and "recovery_done" in chromium.text("#events")
