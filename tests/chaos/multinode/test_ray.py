"""`serve --agents ray` on a real Ray cluster."""

import contextlib
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.lib.process_stats import descendants
from bench.lib.worker_nodes import WorkerNode
from tests.e2e.cluster import Cluster, assert_correct_output, under_load
from tests.e2e.service_manager import wait_until
from tests.support import proc
from tests.support.certificates import make_hosts_key
from tests.support.tools import require_namespaces

pytestmark = [pytest.mark.chaos, pytest.mark.serial]

PORT = 7700
RAY_PORT = 6399
MONITOR = "elastic_daemon.cluster.ray.agent_monitor"
JOIN = """
mkdir /dev/shm/tmp && mount -t tmpfs none "$1" && shift && export TMPDIR=/dev/shm/tmp || exit
while :; do "$@"; sleep 1; done
"""
"""As on a real node, Ray is not PID 1: it may exit, and is then restarted."""


class RayCluster:
    """A Ray head on this machine, and a Ray worker on `other`."""

    def __init__(self, other: WorkerNode, directory: Path) -> None:
        self.other = other
        self.address = f"{other.head_address}:{RAY_PORT}"
        self._directory = directory
        self._head: subprocess.Popen[bytes] | None = None
        directory.mkdir()
        # Without this file, the head queries cloud metadata services even when usage statistics are disabled.
        (directory / "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")

    def start_head(self) -> None:
        where = f"--node-ip-address {self.other.head_address} --port {RAY_PORT} --temp-dir {self._directory}"
        with self._directory.with_suffix(".log").open("a") as log:
            command = self._command(f"--head --include-dashboard false {where}")
            self._head = subprocess.Popen(
                command,
                stdout=log,
                stderr=log,
                env={**os.environ, "HOME": str(self._directory), "PYTHONUNBUFFERED": "1"},
            )

    def start_node(self, node: WorkerNode, accelerator_type: str = "A100") -> None:
        resources = f'--resources {{"accelerator_type:{accelerator_type}":1}}'  # Ray adds this for a real GPU
        command = self._command(f"--address {self.address} --node-ip-address {node.address} {resources}")
        node.boot(JOIN, str(self._directory), *command)

    def _command(self, arguments: str) -> list[str]:
        ray = Path(sys.executable).with_name("ray")
        return f"{ray} start {arguments} --num-cpus 2 --disable-usage-stats --block".split()

    def kill(self) -> None:
        """Kill Ray's processes on both nodes."""
        for path in Path("/proc").glob("[0-9]*"):
            command = proc.read(int(path.name), "cmdline")
            if str(self._directory) in command and not command.startswith(("unshare", "sh\0")):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(path.name), signal.SIGKILL)
        if self._head is not None:
            self._head.wait(30)

    def is_up(self) -> bool:
        return "Ray runtime started" in self._directory.with_suffix(".log").read_text()

    def free_cpus(self) -> float:
        script = "import ray; ray.init(logging_level='error'); print(ray.available_resources().get('CPU', 0))"
        run = subprocess.run((sys.executable, "-c", script), capture_output=True, text=True, check=True, timeout=60)
        return float(run.stdout)


@pytest.fixture
def ray(socket_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RayCluster]:
    require_namespaces()
    (token := socket_dir / "token").write_text(secrets.token_hex(32))
    token.chmod(0o600)
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(token))
    with WorkerNode("b", 2, make_hosts_key(socket_dir / "hosts.pem"), socket_dir, ranks=2) as other:
        cluster = RayCluster(other, socket_dir / "ray")
        monkeypatch.setenv("RAY_ADDRESS", cluster.address)
        try:
            yield cluster
        finally:
            cluster.kill()


def test_agents_start_through_ray_and_survive_without_it(ray: RayCluster, socket_dir: Path) -> None:
    flags = ("--data-parallel-size", "4", "--data-parallel-backend", "ray", "--enable-elastic-ep")
    flags += ("--survive-hosts", "1", "--watchdog-flags=--probation 61", "--state-dir", str(socket_dir / "state"))
    ray.start_head()
    ray.start_node(ray.other)
    wait_until(lambda: ray.is_up() and ray.free_cpus() == 4, 60, "both nodes have joined Ray")
    daemon = Cluster(socket_dir / "run", *flags, env={"ELASTIC_RESTORE": "auto"})
    with daemon as cluster:
        hosts = [row["host"] for row in cluster.health()["ranks"]]
        assert hosts == ["localhost"] * 2 + [ray.other.address] * 2
        assert ray.free_cpus() == 0
        commands = [proc.read(int(path.name), "cmdline") for path in Path("/proc").glob("[0-9]*")]
        assert any("--watchdog-flags=--probation 61" in command and "\0--once\0" in command for command in commands)
        pids = [row["pids"] for row in cluster.health()["ranks"]]

        [starter] = cluster.find_processes("agents on Ray")
        with_ray = [pid for pid in cluster.descendants() if "_raylet" in proc.read(pid, "maps")]
        assert with_ray == [starter], "vLLM would otherwise import Ray in every process"

        # The process that starts agents dies, and its replacement finds the running agent.
        os.kill(starter, signal.SIGKILL)
        cluster.wait_for(lambda: cluster.logged("ray_agent")[-1]["found"], 30)

        # The actor is killed, as under memory pressure, and a new one adopts the same agent.
        [actor] = [pid for pid in descendants(os.getpid()) if proc.read(pid, "cmdline").startswith("ray::AgentActor")]
        os.kill(actor, signal.SIGKILL)
        cluster.wait_for(lambda: len(cluster.logged("ray_agent")) == 3, 60)
        assert cluster.logged("ray_agent")[-1]["found"]

        # Ray dies on all nodes, and comes back.
        assert_correct_output(cluster, during=ray.kill)
        ray.start_head()
        cluster.wait_for(lambda: [one["found"] for one in cluster.logged("ray_agent")] == [False, *[True] * 3], 120)
        assert_correct_output(cluster)
        assert [row["pids"] for row in cluster.health()["ranks"]] == pids
    wait_until(lambda: ray.free_cpus() == 4, 30, "Ray's resources are released")


def simulate(node: WorkerNode, *fault: str) -> None:
    """Run `elastic-watchdog simulate` on a node."""
    commands = ((pid, proc.read(pid, "cmdline").split("\0")) for pid in descendants(os.getpid()))
    [(pid, words)] = [(pid, words) for pid, words in commands if {MONITOR, node.address} <= set(words)]
    watchdog = (
        sys.executable,
        "-m",
        "watchdog.cli",
        "simulate",
        "--runtime-dir",
        words[words.index("--runtime-dir") + 1],
    )
    subprocess.run(("nsenter", "--mount", "--target", str(pid), *watchdog, *fault), check=True, timeout=60)


@pytest.mark.timeout(900)
@pytest.mark.slow
def test_lost_gpu_is_replaced_and_the_surplus_node_is_released(ray: RayCluster, socket_dir: Path) -> None:
    key, first = socket_dir / "hosts.pem", ray.other
    listen = ("--hosts-listen", f"{first.head_address}:{PORT}", "--hosts-key", str(key))
    ranks = ("--data-parallel-size", "2", "--local-ranks", "0", "--ranks-per-host", "2")
    agents = ("--agents", "ray", "--accelerator-type", "H100", "--watchdog-flags=--probation 1")
    with WorkerNode("c", 3, key, socket_dir, ranks=2) as second:
        ray.start_head()
        ray.start_node(first, "H100")
        ray.start_node(second, "A100")
        with Cluster(socket_dir / "run", *ranks, *listen, *agents, env={"ELASTIC_RESTORE": "auto"}) as cluster:

            def hosts() -> list[str]:
                return [row["host"] for row in cluster.wait_until_ok(180)["ranks"]]

            assert hosts() == [first.address] * 2
            wait_until(lambda: ray.free_cpus() == 4, 60, "only the agent's CPUs are reserved")

            # A GPU is lost, and the only free node has the wrong type.
            assert_correct_output(cluster, during=lambda: simulate(first, "lose", "--gpu", "1", "--event"))
            cluster.wait_for(lambda: cluster.logged("ray_has_no_node"), 120)
            assert cluster.health()["capacity"] == {first.address: 1}

            second.power_off()
            second.plug_in()
            ray.start_node(second, "H100")
            assert hosts() == [first.address, second.address]
            assert ray.free_cpus() == 2, "the bad GPU stays reserved"

            # The GPU returns, so one of the nodes is drained and released.
            simulate(first, "heal", "--gpu", "1")
            with under_load(cluster, clients=1):
                [released] = cluster.wait_for(lambda: cluster.logged("ray_node_released"), 240)
            [kept] = {first.address, second.address} - {released["node"]}
            assert hosts() == [kept] * 2
            assert ray.free_cpus() == 4
            assert len(cluster.logged("ray_agent")) == 2

            # Ray's agents do not wait for another head.
            cluster.process.kill()
            wait_until(lambda: ray.free_cpus() == 6, 120, "Ray's resources are released")


@pytest.mark.timeout(600)
@pytest.mark.slow
def test_a_node_is_booked_under_load_and_returned_when_idle(ray: RayCluster, socket_dir: Path) -> None:
    listen = ("--hosts-listen", f"{ray.other.head_address}:{PORT}", "--hosts-key", str(socket_dir / "hosts.pem"))
    ranks = ("--data-parallel-size", "2", "--local-ranks", "2", "--ranks-per-host", "1", "--max-ranks", "3")
    autoscale = ("--autoscale", "on", "--autoscale-down-window", "5", "--max-num-seqs", "2")
    ray.start_head()
    ray.start_node(ray.other)
    with Cluster(socket_dir / "run", *ranks, *listen, *autoscale, "--agents", "ray") as cluster:
        cluster.wait_for(lambda: cluster.logged("ray_joined"), 60)
        assert not cluster.logged("ray_agent")
        with under_load(cluster, clients=8):
            cluster.wait_for(lambda: cluster.health()["data_parallel_size"]["active"] == 3, 240)
        assert [event["node"] for event in cluster.logged("ray_agent")] == [ray.other.address]
        cluster.wait_for(lambda: cluster.logged("ray_node_released"), 240)
        assert cluster.health()["data_parallel_size"]["active"] == 2
        wait_until(lambda: ray.free_cpus() == 2, 60, "only the head node's CPUs are reserved")
        assert_correct_output(cluster)
