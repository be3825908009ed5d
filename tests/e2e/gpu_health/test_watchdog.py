"""A real watchdog on simulated GPUs, next to a deployment under load. Clients must not notice its verdicts.

The tests share one daemon with seven ranks and run in order. Five of them lose one rank each.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from tests.e2e.cluster import Cluster, assert_correct_output, under_load
from tests.support import proc
from tests.support.messages import numbers_in
from watchdog.status import read_status

pytestmark = pytest.mark.e2e

RANKS = 7


class Watched:
    """A cluster, with shortcuts to inject GPU faults and to wait for their effects."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def simulate_gpus(self, *words: str) -> None:
        command = [sys.executable, "-m", "watchdog.cli", "simulate", "--runtime-dir", str(self.cluster.runtime_dir)]
        subprocess.run([*command, *words], check=True, timeout=20, stdout=subprocess.DEVNULL)

    def victim(self) -> int:
        """Return a healthy rank."""
        return max(self.cluster.active())

    def state(self, rank: int) -> str:
        state: str = self.cluster.health()["ranks"][rank]["state"]
        return state

    def wait_until_lost(self, rank: int, timeout_s: float = 30.0) -> dict[str, Any]:
        """Return the report of the shrink that removed the rank."""

        def report() -> dict[str, Any] | None:
            health = self.cluster.health()
            last = health["last_shrink"]
            return last if last and rank in last["ranks"] and health["status"] == "degraded" else None

        found: dict[str, Any] = self.cluster.wait_for(report, timeout_s)
        return found

    def acted_verdict(self, rank: int) -> dict[str, Any]:
        """Return the only verdict on the rank's GPU that called for action."""
        gpu = self.cluster.health()["ranks"][rank]["gpu"]
        (verdict,) = [event for event in self.cluster.events("verdict") if event.get("gpu") == gpu and event["act"]]
        return verdict

    def watchdog(self, state: str, timeout_s: float = 15.0) -> dict[str, Any]:
        """Wait for the watchdog to be in this state, and return its entry in `/health`."""

        def entry() -> dict[str, Any] | None:
            watchdog: dict[str, Any] = self.cluster.health()["watchdog"]
            return watchdog if watchdog["state"] == state else None

        found: dict[str, Any] = self.cluster.wait_for(entry, timeout_s)
        return found

    def wait_until_watching(self) -> None:
        """Wait until the watchdog knows the current ranks and listens for the events of all their GPUs."""

        def watching() -> bool:
            status = read_status(self.cluster.runtime_dir)
            fresh = status["pid"] == self.cluster.health()["watchdog"]["pid"] and status["age_s"] < 2
            health = self.cluster.health()
            bound = {row["gpu"] for row in health["ranks"] if row["state"] in ("active", "suspect")}
            return fresh and status["epoch"] == health["epoch"] and bound <= set(status["driver"]["listening"])

        self.watchdog("alive")
        self.cluster.wait_for(watching, 20)


def zombies(cluster: Cluster) -> list[int]:
    return [pid for pid in cluster.descendants() if proc.state(pid) == "Z"]


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    runtime_dir = tmp_path_factory.mktemp("wd", numbered=True) / "run"
    site = runtime_dir.with_name("signals.toml")
    site.write_text("version = 1\n[signal]\ndriver_wedged = { patience_s = 3 }\n")
    flags = f"--max-exclusions 10 --exclusion-window 60 --signals {site}"
    options = ("--data-parallel-size", str(RANKS), "--survive-losses", "5", "--spare-gpus", "1")
    with Cluster(runtime_dir, *options, f"--watchdog-flags={flags}") as cluster:
        cluster.wait_for(lambda: cluster.health()["watchdog"]["state"] == "alive", 30)
        watched = Watched(cluster)
        watched.wait_until_watching()
        yield watched


def test_bindings_match_the_ranks_and_are_not_served_over_tcp(watched: Watched) -> None:
    cluster = watched.cluster
    rows = cluster.health()["ranks"]
    bound = [row["gpu"] for row in rows]
    bindings = cluster.control("/watchdog/bindings").json()
    assert [one["gpu"] for one in bindings["ranks"]] == bound
    assert [one["pids"] for one in bindings["ranks"]] == [row["pids"] for row in rows]
    assert bindings["min_ranks"] == 2
    listed = [gpu["uuid"] for gpu in read_status(cluster.runtime_dir)["gpus"]]
    assert listed[:RANKS] == bound
    assert len(listed) == RANKS + 1
    assert httpx.get(f"{cluster.url}/watchdog/bindings").status_code == 404
    assert httpx.put(f"{cluster.url}/watchdog/verdicts/1", json={}).status_code == 404


def test_only_nvml_children_load_the_simulated_driver(watched: Watched) -> None:
    cluster = watched.cluster
    seeing = []
    for pid in [cluster.process.pid, *cluster.descendants()]:
        command = proc.read(pid, "cmdline").replace("\0", " ")
        if "libnvidia-ml" in proc.read(pid, "maps") or "ELASTIC_NVML_SIMULATOR" in proc.read(pid, "environ"):
            seeing.append(command)
    assert seeing
    assert all("watchdog.nvml.child_main" in command for command in seeing), seeing


def test_repeated_nvlink_error_drains_the_rank(watched: Watched) -> None:
    """The first error makes the GPU suspect, and the second confirms it.

    This test must precede those that lose a GPU: for some seconds after a loss, NVLink errors are attributed to it.
    """
    victim = watched.victim()
    watched.wait_until_watching()

    with under_load(watched.cluster):
        watched.simulate_gpus("xid", "--gpu", str(victim), "--code", "74")
        watched.cluster.wait_for(lambda: watched.state(victim) == "suspect")
        watched.simulate_gpus("xid", "--gpu", str(victim), "--code", "74")
        report = watched.wait_until_lost(victim)
    verdict = watched.acted_verdict(victim)
    assert (verdict["verdict"], verdict["signal"]) == ("drain", "xid:74")
    assert verdict["reason"] in report["cause"]
    assert report["requests"]["lost"] == 0


def test_xid_79_excludes_the_rank_under_load(watched: Watched) -> None:
    victim = watched.victim()
    watched.wait_until_watching()
    with under_load(watched.cluster):
        watched.simulate_gpus("xid", "--gpu", str(victim), "--code", "79")
        report = watched.wait_until_lost(victim)
    verdict = watched.acted_verdict(victim)
    assert verdict["signal"] == "xid:79" and verdict["reason"] in report["cause"]
    assert report["requests"]["lost"] == 0
    assert report["requests"]["replayed"] > 0
    assert report["seconds"]["detect"] > 0, "bench.faults detection checks the upper bound"
    (row,) = [row for row in watched.cluster.health()["ranks"] if row["rank"] == victim]
    assert (row["state"], row["pids"]) == ("excluded", [])
    assert verdict["reason"] in row["reason"]
    assert verdict["evidence"][0]["signal"] == "xid:79"
    metrics = watched.cluster.control("/metrics").text
    assert 'elastic_watchdog_verdicts_total{signal="xid:79",verdict="exclude"} 1.0' in metrics
    watched.cluster.verify_experts()


def test_dead_or_hung_watchdog_is_restarted_and_recovery_works_without_it(watched: Watched) -> None:
    cluster = watched.cluster
    first = watched.watchdog("alive")["pid"]
    os.kill(first, signal.SIGKILL)

    def down() -> dict[str, Any] | None:
        health = cluster.health()
        return health if health["watchdog"]["state"] == "down" else None

    health = cluster.wait_for(down, 15)
    assert "SIGKILL" in health["watchdog"]["reason"] and "SIGKILL" in health["reason"]
    assert health["status"] == "degraded"
    watched.wait_until_watching()
    second = watched.watchdog("alive")["pid"]
    assert second != first
    assert health["watchdog"]["reason"] not in cluster.health()["reason"]
    assert cluster.health()["watchdog"]["reason"] is None

    os.kill(second, signal.SIGSTOP)
    watched.watchdog("down")
    assert numbers_in(cluster.events("watchdog_down")[-1]["reason"]) == [3], "the seconds without a heartbeat"
    victim = watched.victim()
    with under_load(cluster):
        cluster.kill(victim)
        cause = watched.wait_until_lost(victim)["cause"]
        assert numbers_in(cause) == [victim] and "SIGKILL" in cause
    watched.wait_until_watching()
    assert watched.watchdog("alive")["pid"] != second
    cluster.wait_for(lambda: not zombies(cluster))


def test_flapping_gpu_is_excluded_once_and_a_noisy_one_stays(watched: Watched) -> None:
    cluster = watched.cluster
    epoch, (noisy, victim) = cluster.health()["epoch"], cluster.active()[-2:]
    watched.wait_until_watching()

    with under_load(cluster):
        watched.simulate_gpus("throttle", "--gpu", str(noisy), "--reason", "thermal")
        watched.simulate_gpus("ecc", "--gpu", str(noisy), "--corrected", "--count", "3")
        watched.simulate_gpus("xid", "--gpu", str(noisy), "--code", "13")
        watched.simulate_gpus("flap", "--gpu", str(victim), "--period", "1")
        report = watched.wait_until_lost(victim)
    assert report["ranks"] == [victim]
    assert watched.state(noisy) == "suspect"
    row = cluster.health()["ranks"][noisy]
    verdict = [event for event in cluster.events("verdict") if event.get("gpu") == row["gpu"]][-1]
    assert verdict["signal"].startswith(("thermal_", "ecc_"))  # whichever the watchdog saw first
    assert verdict["reason"] in row["reason"]
    time.sleep(1.5)  # the GPU flaps again, which must change nothing
    assert (cluster.health()["epoch"], watched.state(noisy)) == (epoch + 1, "suspect")
    watched.simulate_gpus("heal", "--gpu", str(noisy))
    watched.simulate_gpus("lose", "--gpu", str(victim))  # permanently: each flap makes the watchdog reopen the driver
    cluster.verify_experts()


@pytest.mark.newer_vllm
def test_wedged_driver_excludes_the_rank_once_it_is_idle(watched: Watched) -> None:
    """A rank on a simulated GPU keeps stepping, which proves it healthy until the load stops."""
    cluster, victim = watched.cluster, watched.victim()
    with under_load(cluster):
        watched.simulate_gpus("hang", "--gpu", str(victim))
        cluster.wait_for(lambda: "driver_wedged" in str(read_status(cluster.runtime_dir)["gpus"]))
    report = watched.wait_until_lost(victim)
    assert "driver_wedged" in report["cause"]
    assert report["requests"]["lost"] == 0


def test_last_ranks_that_hold_all_experts_are_never_excluded(watched: Watched) -> None:
    """The daemon enforces this itself, because the watchdog's limit may be lower or its bindings stale."""
    cluster = watched.cluster
    while len(kept := [rank for rank in range(RANKS) if watched.state(rank) in ("active", "suspect")]) > 2:
        watched.wait_until_watching()
        watched.simulate_gpus("lose", "--gpu", str(kept[-1]))
        watched.wait_until_lost(kept[-1])
    watched.simulate_gpus("lose", "--gpu", str(kept[1]))
    gpu = cluster.health()["ranks"][kept[1]]["gpu"]
    held = cluster.wait_for(lambda: [v for v in cluster.events("verdict") if v.get("gpu") == gpu and v.get("held")])
    assert numbers_in(held[-1]["held"]) == [2, 2], "2 ranks serve, and 2 are needed"
    verdict = {"id": "by-hand-1", "gpu": gpu, "epoch": cluster.health()["epoch"], "verdict": "exclude"}
    verdict |= {"signal": "lost", "reason": "it is lost", "act": True, "at": time.time()}
    with cluster.control_client() as client:
        assert client.put("/watchdog/verdicts/by-hand-1", json=verdict).status_code == 204
    why = cluster.events("verdict_refused")[-1]["why"]
    assert sorted(numbers_in(why)) == [1, 2], "1 rank would be left, of 2 needed"
    health = cluster.health()
    assert (health["status"], health["data_parallel_size"]["active"]) == ("degraded", 2)
    assert why in health["reason"]
    assert health["ranks"][kept[1]]["state"] == "suspect"
    assert_correct_output(cluster)
