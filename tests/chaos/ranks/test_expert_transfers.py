"""A rank dies at each boundary of an expert rearrangement, and no half-moved expert is ever used."""

import json
from pathlib import Path

import pytest

from tests.chaos.balancing import BALANCING
from tests.e2e.cluster import Cluster, assert_correct_output, under_load

pytestmark = pytest.mark.chaos


@pytest.mark.parametrize(
    ("move", "point"),
    [(1, "transfer"), (2, "transfer"), pytest.param(2, "commit", marks=pytest.mark.newer_vllm), (2, "done")],
)
def test_rank_dies_during_a_rearrangement(tmp_path: Path, move: int, point: str) -> None:
    """Rank 2 dies at the boundary, in the first or second layer that moves. Stock vLLM would serve wrong text."""
    fault = {"rank": 2, "layer": None, "point": point, "rearrangement": move}
    with Cluster(
        tmp_path / "run", "--eplb-config", BALANCING, env={"ELASTIC_FAULT_TRANSFER": json.dumps(fault)}
    ) as cluster:
        with under_load(cluster):
            cluster.wait_for(lambda: cluster.active() == [0, 1, 3])
        assert cluster.health()["last_shrink"]["ranks"] == [2]
        cluster.verify_experts()
        assert_correct_output(cluster)
