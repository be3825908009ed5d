"""`serve --agents ray` on a real Ray cluster."""

import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from bench.lib.process_stats import descendants
from bench.lib.worker_nodes import WorkerNode
from elastic_daemon.cluster.ray.agent_dir import AgentDir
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

    def start_head(self, gpus: int = 0) -> None:
        where = f"--node-ip-address {self.other.head_address} --port {RAY_PORT} --temp-dir {self._directory}"
        with self._directory.with_suffix(".log").open("a") as log:
            command = self._command(f"--head --include-dashboard false --num-gpus {gpus} {where}")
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


JOB = """
import json, sys, ray
from elastic_daemon.cluster.ray.actor import AgentActor
from elastic_daemon.cluster.ray.agent_dir import AgentDir
from elastic_daemon.settings.schema import Device

answers, sys.stdout = sys.stdout, sys.stderr  # Ray prints there too
ray.init(logging_level="error", log_to_driver=False)
held, kept = {}, []

@ray.remote(num_gpus=1, num_cpus=0)
class Worker:
    def gpu(self):
        return int(ray.get_gpu_ids()[0])

def free():
    return int(ray.available_resources().get("GPU", 0))

def take(count):
    workers = [Worker.remote() for _ in range(count)]
    held.update({ray.get(worker.gpu.remote()): worker for worker in workers})
    return sorted(held)

def release(*gpus):
    for gpu in gpus:
        ray.kill(held.pop(gpu))

def adopt(head):
    kept.append(ray.remote(num_cpus=0)(AgentActor).remote(head, Device.CUDA, ()))

def unreserved():
    return ray.get(kept[0].look.remote()).unreserved

for line in sys.stdin:
    print(json.dumps(eval(line)), file=answers, flush=True)
"""

HEAD = """
import os, sys
from elastic_daemon.cli import main
from elastic_daemon.cli.commands import serve
from elastic_daemon.cluster.ray.sidecar import make_ray_sidecar

def start_only_the_pool(settings, _):
    make_ray_sidecar(settings).start()
    print(os.environ["CUDA_VISIBLE_DEVICES"], flush=True)
    sys.stdin.read()
    os._exit(0)

serve.create_master = start_only_the_pool
sys.exit(main())
"""
"""`serve` up to the point at which it needs real GPUs."""


@pytest.fixture
def other_job(ray: RayCluster) -> Iterator[Callable[[str], Any]]:
    """Evaluates a call in another job, on a node to which Ray ascribes four GPUs."""
    ray.start_head(gpus=4)
    wait_until(ray.is_up, 120, "Ray is up")
    with subprocess.Popen((sys.executable, "-c", JOB), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:

        def call(expression: str) -> Any:
            print(expression, file=job.stdin, flush=True)
            return json.loads(job.stdout.readline())

        yield call


def find_actors(name: str) -> set[int]:
    return {pid for pid in descendants(os.getpid()) if proc.read(pid, "cmdline").startswith(f"ray::{name}")}


@pytest.mark.slow
def test_head_node_shares_its_gpus_with_another_job(other_job: Callable[[str], Any], socket_dir: Path) -> None:
    assert other_job("take(3)") == [0, 1, 2]
    other_job("release(1)")
    wait_until(lambda: other_job("free()") == 2, 30, "the other job has GPUs 0 and 2")
    flags = ("serve", "--device", "cuda", "-dp", "2", "-dpb", "ray", "--elastic-ep-max-dp-size", "32")
    flags += "--state-dir", str(socket_dir / "state"), "--runtime-dir", str(socket_dir / "run")
    command = (sys.executable, "-c", HEAD, *flags)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as head:
        assert head.stdout.readline() == "1,3\n"
        other_job("release(0, 2)")

        # Whichever actor Ray kills, the same GPUs are reserved again, although others are free and come first.
        for victim in ("GpuHolder", "HeadActor"):
            wait_until(lambda: other_job("free()") == 2, 60, "only the head node's GPUs are reserved")
            before = find_actors("GpuHolder")
            os.kill(min(find_actors(victim)), signal.SIGKILL)
            wait_until(
                lambda before=before: (
                    len(now := find_actors("GpuHolder")) == 2 and now != before and other_job("free()") == 2
                ),
                90,
                "the GPUs are reserved again",
            )
        assert other_job("take(2)") == [0, 2]
    wait_until(lambda: other_job("free()") == 2, 30, "the head node's GPUs are released")

    limited = {**os.environ, "CUDA_VISIBLE_DEVICES": "2,3"}
    assert subprocess.run(command, env=limited, input="", stdout=subprocess.PIPE, text=True, check=True).stdout == "3\n"


@pytest.mark.slow
def test_new_actor_reserves_the_gpus_that_its_agent_uses(other_job: Callable[[str], Any]) -> None:
    head = f"10.0.0.1:{os.getpid()}"
    agent_dir = AgentDir.for_head(head)
    agent_dir.set_units(("1", "3"))
    with subprocess.Popen((sys.executable, "-m", MONITOR, str(agent_dir.path), "cat"), stdin=subprocess.PIPE) as agent:
        assert agent.wait(30) == 0
        assert other_job("take(2)") == [0, 1]
        other_job(f"adopt({head!r})")
        wait_until(lambda: other_job("unreserved()") == 1, 60, "GPU 1 is reported as taken")
        other_job("release(0, 1)")
        wait_until(lambda: other_job("unreserved()") == 0, 60, "GPU 1 is reserved")
        assert other_job("take(2)") == [0, 2]
    wait_until(lambda: other_job("free()") == 2, 30, "the agent's GPUs are released")


@pytest.mark.timeout(600)
@pytest.mark.slow
def test_scale_up_books_what_is_free_on_a_listed_node(ray: RayCluster, socket_dir: Path) -> None:
    flags = ("--data-parallel-size", "2", "-dpb", "ray", "--elastic-ep-max-dp-size", "32", "--ranks-per-host", "4")
    with WorkerNode("c", 3, socket_dir / "hosts.pem", socket_dir, ranks=2) as listed:
        ray.start_head()
        ray.start_node(ray.other)
        ray.start_node(listed)
        wait_until(lambda: ray.is_up() and ray.free_cpus() == 6, 120, "all nodes have joined Ray")
        env = {
            "VLLM_RAY_DP_PLACEMENT_NODE_IPS": listed.address,
            "VLLM_RAY_DP_PACK_STRATEGY": "fill",
            "VLLM_RAY_EXTRA_ENV_VARS_TO_COPY": "SITE_NAME",
            "SITE_NAME": "east",
        }
        flags += "--state-dir", str(socket_dir / "state")
        with Cluster(socket_dir / "run", *flags, env=env) as cluster:
            assert ray.free_cpus() == 4, "nothing is booked for the maximum"
            with cluster.control_client() as client:
                client.post("/scale_elastic_ep", json={"new_data_parallel_size": 3}, timeout=300).raise_for_status()
            assert [row["host"] for row in cluster.wait_until_ok(180)["ranks"]] == ["localhost"] * 2 + [listed.address]
            assert ray.free_cpus() == 2
            [monitor] = [pid for pid in descendants(os.getpid()) if MONITOR in proc.read(pid, "cmdline")]
            assert "SITE_NAME=east" in proc.read(monitor, "environ").split("\0")
            assert_correct_output(cluster)
        wait_until(lambda: ray.free_cpus() == 6, 60, "Ray's resources are released")
        with Cluster(socket_dir / "run", *flags, env=env) as cluster:
            assert cluster.active() == [0, 1, 2], "a restart books nodes for the stored target"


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
