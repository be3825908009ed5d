"""The cases. Each starts from a whole release under load, and raises Failure if the release misbehaves."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from bench.kubernetes.cluster import AutoscaledRelease, Failure, Release, ReplicatedRelease, wait_for

SHARED_SERVICE = "llm"
OBSERVE_S = 30
"""How long to watch for something that must not happen. Several times the Lease's duration."""
KILL_RANKS = """import contextlib, psutil
for process in psutil.process_iter():
    with contextlib.suppress(psutil.Error):
        if " ".join(process.cmdline()).startswith("elastic-daemon: rank"):
            process.kill()"""


@dataclass(frozen=True)
class Case:
    """`needs` is a flag without which the case cannot run. `run` gets its value."""

    title: str
    run: Callable[[Release, str], None]
    max_wait_s: float
    needs: str | None = None
    service: str | None = None
    own_release: type[Release] | None = None


@contextmanager
def unchanged(what: str, get: Callable[[], object]) -> Iterator[None]:
    before = get()
    yield
    if (after := get()) != before:
        raise Failure(f"{what} changed from {before} to {after}")


@contextmanager
def same_rank_processes(release: Release) -> Iterator[None]:
    """Pids repeat in a new container, so compare those too."""
    with unchanged("the ranks' processes", release.ranks):
        with unchanged("the workers", lambda: [(pod.name, pod.restarts) for pod in release.pods("worker")]):
            yield


def autoscale(release: Release, _: str) -> None:
    assert isinstance(release, AutoscaledRelease)
    cluster = release.cluster
    cluster.kubectl("exec", "load", "--", "sh", "-c", "kill -USR1 1")
    release.follow_gauge(until=release.MAX_WORKERS)
    with unchanged("the replicas", lambda: cluster.get("deployment", f"{release.name}-worker")["spec"]["replicas"]):
        release.deploy(cluster.image)
    before = set(release.ranks())
    cluster.kubectl("exec", "load", "--", "sh", "-c", "kill -USR2 1")
    release.follow_gauge(until=release.MIN_WORKERS)
    if restarted := set(release.ranks()) - before:
        raise Failure(f"a worker with a rank was deleted instead of the idle one, and {restarted} had to start")


def lose_replica(release: Release, _: str) -> None:
    cluster, before = release.cluster, {pod.name for pod in release.pods()}
    cluster.kubectl("rollout", "restart", f"deployment/{release.name}")
    wait_for("the old pods to be gone", lambda: not before & {pod.name for pod in release.pods()})
    release.wait_until_whole()
    old = release.pods()[0]
    with cluster.fault("power-off", "power-on", str(old.node)):
        time.sleep(OBSERVE_S)
    wait_for("Kubernetes to notice the reboot", lambda: old not in release.pods())


def lose_gpus_of_replica(release: Release, _: str) -> None:
    pod = release.pods()[0]
    release.cluster.kubectl("exec", pod.name, "--", "elastic-watchdog", "simulate", "lose", "--gpu=all", "--event")
    release.cluster.kubectl("exec", pod.name, "--", "python", "-c", KILL_RANKS)  # the last one outlives a simulated GPU
    wait_for(f"{pod.name} to stop being ready", lambda: pod not in release.pods())
    time.sleep(OBSERVE_S)
    release.cluster.kubectl("delete", "pod", pod.name, "--ignore-not-found")


def roll_model(release: Release, _: str) -> None:
    """No stream can move to a model with other sampling defaults, so the old pods must finish them."""
    before = {pod.name for pod in release.pods()}
    flags = json.dumps(['--override-generation-config={"repetition_penalty":1.0001}'])
    release.deploy(release.cluster.image, f"--set-json=extraArgs={flags}")
    wait_for("the old pods to be gone", lambda: not before & {pod.name for pod in release.pods()})


def install(release: Release, _: str) -> None:
    release.cluster.helm("test", release.name)


def kill_rank(release: Release, _: str) -> None:
    pod, node, pid = release.busy_worker()
    release.cluster.kubectl("exec", pod.name, "--", "sh", "-c", f"kill -9 {pid}")
    release.wait_for_ranks(without=lambda *rank: rank == (node, pid))


def fail_gpu(release: Release, _: str) -> None:
    def workers() -> set[str]:
        return {pod.name for pod in release.pods("worker")}

    (pod, node, _pid), before = release.busy_worker(), workers()
    release.cluster.kubectl("exec", pod.name, "--", "elastic-watchdog", "simulate", "lose", "--gpu=0", "--event")
    wait_for(f"the eviction of {pod.name}", lambda: pod.name not in workers())
    release.wait_for_ranks(without=lambda host, _: host == node)
    with unchanged("the workers", workers):
        release.wait_until_whole()
        time.sleep(OBSERVE_S)
    if (evicted := before - workers()) != {pod.name}:
        raise Failure(f"{sorted(evicted)} were evicted, instead of only {pod.name}")


def drain_node(release: Release, _: str) -> None:
    def lost_nodes() -> int:
        return sum(event["event"] == "host_lost" for event in release.get("/events"))

    _pod, node, _pid = release.busy_worker()
    with unchanged("the number of lost nodes", lost_nodes):
        try:
            release.cluster.kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data")
            release.wait_for_ranks(without=lambda host, _: host == node)
        finally:
            release.cluster.kubectl("uncordon", node)


def power_off_worker(release: Release, _: str) -> None:
    pod, node, _pid = release.busy_worker()
    with release.cluster.fault("power-off", "power-on", node):
        release.wait_for_ranks(without=lambda host, _: host == node)
    wait_for("Kubernetes to notice the reboot", lambda: pod not in release.pods("worker"))


def power_off_head(release: Release, _: str) -> None:
    old = release.leader()
    with same_rank_processes(release):
        with release.cluster.fault("power-off", "power-on", str(old.node)):
            wait_for("a new leader", lambda: release.leader().name != old.name)
            release.wait_for_ranks()
        wait_for("Kubernetes to notice the reboot", lambda: old not in release.pods("head"))


def partition_head(release: Release, _: str) -> None:
    """The node returns before Kubernetes deletes its pod, so the old leader must step down by itself."""

    def leadership() -> tuple[str, int]:
        return release.leader().name, release.get("/health")["epoch"]

    def restarted() -> bool:
        return any(pod.name == old.name and pod.restarts > old.restarts for pod in release.pods("head"))

    old = release.leader()
    with same_rank_processes(release):
        with release.cluster.fault("partition", "reconnect", str(old.node)):
            wait_for("a new leader", lambda: release.leader().name != old.name)
            release.wait_for_ranks()
            before = leadership()
        wait_for("the old leader to exit", restarted)
        release.wait_until_whole()
        if (after := leadership()) != before:
            raise Failure(f"the old leader's return changed the leader and epoch from {before} to {after}")
        if (status := next(pod.last_exit for pod in release.pods("head") if pod.name == old.name)) != 1:
            raise Failure(f"the old leader exited with status {status}, not 1")


def stop_api_server(release: Release, _: str) -> None:
    with same_rank_processes(release), unchanged("the leader", lambda: release.leader().name):
        with release.cluster.fault("stop-api", "start-api"):
            time.sleep(OBSERVE_S)
        wait_for("the API server", release.ranks)
        time.sleep(OBSERVE_S)


def roll_image(release: Release, image: str) -> None:
    release.deploy(image)
    wait_for("the old pods to be gone", lambda: {pod.image for pod in release.pods()} == {image})


def refuse_image(release: Release, image: str) -> None:
    with unchanged("the pods", release.pods):
        try:
            release.deploy(image)
        except Failure as failure:
            # The hook also refuses an image that is merely broken.
            if "running group has" not in (log := release.cluster.kubectl("logs", f"job/{release.name}-upgrade")):
                raise Failure(f"the upgrade failed for another reason: {log}") from failure
        else:
            raise Failure("the upgrade was accepted")


def switch_release(release: Release, image: str) -> None:
    cluster, new = release.cluster, Release(release.cluster, "green")
    new.deploy(image)
    cluster.helm("test", new.name)
    cluster.kubectl("set", "selector", "service", SHARED_SERVICE, f"elastic-daemon/gateway={new.name}")
    # Reused connections would stay with the old release for ever. Stopping its gateways closes them without a loss.
    cluster.kubectl("delete", "deployment", f"{release.name}-gateway", "--cascade=foreground")
    cluster.helm("uninstall", release.name)
    wait_for("the old pods to be gone", lambda: not release.pods())


CASES = {
    "autoscale": Case("workers follow the load: 2, 3, 2", autoscale, 20, own_release=AutoscaledRelease),
    "replicas": Case(
        "two single pods: restart both, power one off", lose_replica, 12, "faults", None, ReplicatedRelease
    ),
    "replica-gpus": Case(
        "two single pods: one loses all GPUs", lose_gpus_of_replica, 12, own_release=ReplicatedRelease
    ),
    "replica-model": Case("two single pods: roll out another model", roll_model, 12, own_release=ReplicatedRelease),
    "install": Case("install and `helm test`", install, 5),
    "kill-rank": Case("kill a rank", kill_rank, 5),
    "fail-gpu": Case("fail a GPU; its pod is replaced", fail_gpu, 5),
    "drain": Case("drain a worker's node", drain_node, 5),
    "power-off-worker": Case("power off a worker's node", power_off_worker, 10, "faults"),
    "power-off-head": Case("power off the leader's node", power_off_head, 12, "faults"),
    "partition-head": Case("partition the leader; it returns", partition_head, 12, "faults"),
    "stop-api": Case(f"stop the API server for {OBSERVE_S} s", stop_api_server, 5, "faults"),
    "roll": Case("roll a compatible image", roll_image, 20, "compatible_image"),
    "refuse": Case("an incompatible image is refused", refuse_image, 5, "incompatible_image"),
    "switch": Case("switch to a second release", switch_release, 20, "incompatible_image", SHARED_SERVICE),
}
"""In the order in which they run. The last one removes the first release."""
