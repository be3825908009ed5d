"""Tensor-parallel ranks with the GPU worker, which have three NCCL groups in each epoch."""

from pathlib import Path

from tests.e2e.cluster import PROMPTS, START_TIMEOUT_S, assert_correct_output
from tests.simulated_cuda.cluster import SimulatedCudaCluster
from tests.simulated_cuda.protocol import CollectiveFault


def test_tp_worker_dies_in_a_collective_and_its_rank_rejoins(socket_dir: Path) -> None:
    flags = ("--data-parallel-size", "2", "--tensor-parallel-size", "2", "--restore", "auto")
    with SimulatedCudaCluster(socket_dir / "run", *flags) as cluster:
        survivor, victim = (row["pids"] for row in cluster.health()["ranks"])
        fault = CollectiveFault("kill", "reduce_scatter", 1, survivor[1])
        assert_correct_output(cluster, lambda: cluster.inject(victim[1], fault), prompts=PROMPTS[:4])
        assert cluster.garbage(survivor[1]) == [("reduce_scatter", 1)]
        assert cluster.wait_for(cluster.last_shrink)["ranks"] == [1]

        assert cluster.wait_until_ok(START_TIMEOUT_S)["ranks"][0]["pids"] == survivor
        assert_correct_output(cluster, max_tokens=8, prompts=PROMPTS[:4])
        cluster.verify_experts()
