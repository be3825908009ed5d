"""A lost rank rejoins under load, and no client may notice."""

from pathlib import Path
from typing import Any

import pytest

from tests.e2e.cluster import Cluster, assert_correct_output, under_load

pytestmark = pytest.mark.chaos


def _grown(cluster: Cluster, rank: int) -> dict[str, Any] | None:
    """Return `/health` once the rank's rejoin is reported, which is shortly after the group resumes."""
    health = cluster.health()
    grown = health["status"] == "ok" and (health["last_grow"] or {}).get("ranks") == [rank]
    return health if grown else None


def test_killed_ranks_rejoin_repeatedly(tmp_path: Path) -> None:
    """The last victim is killed a second time before it has rejoined."""
    with Cluster(tmp_path / "run", "--data-parallel-size", "3", env={"ELASTIC_RESTORE": "auto"}) as cluster:
        with under_load(cluster):
            for victim in (2, 0):
                before = cluster.pid(victim)
                cluster.kill(victim)
                health = cluster.wait_for(lambda victim=victim: _grown(cluster, victim), 60)
                assert health["last_grow"]["requests"]["lost"] == 0
                assert cluster.pid(victim) != before
                cluster.wait_for(lambda: cluster.health()["expert_safety"] >= 1, 30)  # single copies go to host memory
                cluster.verify_experts()

            cluster.kill(1)
            cluster.wait_for(lambda: [event for event in cluster.events("rank_starting") if event["rank"] == 1][1:], 30)
            cluster.wait_for(lambda: cluster.pid(1))
            cluster.kill(1)
            cluster.wait_for(lambda: len(cluster.events("rank_excluded")) == 4 and _grown(cluster, 1), 60)
        assert_correct_output(cluster)
        cluster.verify_experts()
