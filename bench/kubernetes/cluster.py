"""The test's namespace and Helm releases, through kubectl and helm. Every call names its context."""

from __future__ import annotations

import json
import re
import secrets
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from bench.kubernetes import load
from bench.kubernetes.load import Request

CHART = Path(__file__).parents[2] / "deploy/helm/elastic-daemon"
TIMEOUT_S = 600
"""For any command or wait. It only catches hangs."""
POLL_S = 1.0

HEADS, WORKERS, SPARES, RANKS_PER_WORKER = 2, 2, 1, 2
NODES = 1 + HEADS + WORKERS + SPARES
"""Each head and worker gets its own node, so that a fault hits only one. The load shares one with the gateways."""
HOSTNAME = "kubernetes.io/hostname"
HOSTS_GAUGE = "elastic_autoscale_recommended_hosts"


class Failure(Exception):
    """A command failed, or the cluster did not do what it should."""


def run(*command: str, stdin: Any = None) -> str:
    """Return the output of a command, which gets `stdin` as JSON."""
    text = "" if stdin is None else json.dumps(stdin)
    try:
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failure(str(error)) from error
    if done.returncode:
        raise Failure(f"`{shlex.join(command)}` exited with status {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def wait_for[T](what: str, get: Callable[[], T | None]) -> T:
    """Return the first true result. Commands may fail meanwhile, as they do during a fault."""
    deadline, detail = time.monotonic() + TIMEOUT_S, ""
    while time.monotonic() < deadline:
        try:
            if result := get():
                return result
            detail = ""
        except Failure as failure:
            detail = f": {failure}"
        time.sleep(POLL_S)
    raise Failure(f"timed out waiting for {what}{detail}")


@dataclass(frozen=True)
class Pod:
    name: str
    node: str | None
    image: str
    ready: bool
    restarts: int
    last_exit: int | None

    @classmethod
    def parse(cls, pod: dict[str, Any]) -> Pod:
        metadata, spec, status = pod["metadata"], pod["spec"], pod["status"]
        ready = any(c["type"] == "Ready" and c["status"] == "True" for c in status.get("conditions", ()))
        container = (status.get("containerStatuses") or [{}])[0]
        return cls(
            name=metadata["name"],
            node=spec.get("nodeName"),
            image=spec["containers"][0]["image"],
            ready=ready and "deletionTimestamp" not in metadata,
            restarts=container.get("restartCount", 0),
            last_exit=container.get("lastState", {}).get("terminated", {}).get("exitCode"),
        )


@dataclass
class Cluster:
    context: str
    image: str
    faults: str | None = None
    namespace: str = field(default_factory=lambda: f"elastic-test-{secrets.token_hex(3)}")
    hostnames: list[str] = field(default_factory=list)

    def kubectl(self, *args: str, stdin: Any = None) -> str:
        return run("kubectl", f"--context={self.context}", f"--namespace={self.namespace}", *args, stdin=stdin)

    def helm(self, *args: str, stdin: Any = None) -> str:
        scope = f"--kube-context={self.context}", f"--namespace={self.namespace}", f"--timeout={TIMEOUT_S}s"
        return run("helm", *args, *scope, stdin=stdin)

    def get(self, *args: str) -> Any:
        return json.loads(self.kubectl("get", *args, "--output=json"))

    def pods(self, selector: str) -> list[Pod]:
        return [Pod.parse(pod) for pod in self.get("pods", f"--selector={selector}")["items"]]

    def find_nodes(self) -> None:
        nodes = [node for node in self.get("nodes")["items"] if not node["spec"].get("taints")]
        if len(nodes) < NODES:
            raise Failure(f"the test needs {NODES} nodes without taints, and {self.context} has {len(nodes)}")
        self.hostnames = [node["metadata"]["labels"][HOSTNAME] for node in nodes]

    @contextmanager
    def own_namespace(self) -> Iterator[None]:
        self.kubectl("create", "namespace", self.namespace)
        try:
            self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")
            secret = {"metadata": {"name": "clients"}, "stringData": {"api-key": secrets.token_hex(32)}}
            self.kubectl("create", "--filename=-", stdin={"apiVersion": "v1", "kind": "Secret", **secret})
            yield
        finally:
            self.kubectl("delete", "namespace", self.namespace)

    @contextmanager
    def fault(self, begin: str, end: str, *node: str) -> Iterator[None]:
        assert self.faults is not None
        try:
            run(self.faults, begin, *node)
            yield
        finally:
            run(self.faults, end, *node)

    @contextmanager
    def load(self, service: str, results: list[Request]) -> Iterator[None]:
        """Keep a Service under load, from its first served request on, and then add the requests to `results`."""
        self.kubectl("create", "--filename=-", stdin=self._load_pod(service))
        try:
            wait_for("a first response", lambda: '"error": null' in self.kubectl("logs", "load"))
            yield
        finally:
            try:
                self.kubectl("exec", "load", "--", "sh", "-c", "kill 1")
                wait_for("the load to end", lambda: self.get("pod", "load")["status"]["phase"] == "Succeeded")
                results += [Request(**json.loads(line)) for line in self.kubectl("logs", "load").splitlines()]
            finally:
                self.kubectl("delete", "pod", "load", "--now")

    def _load_pod(self, service: str) -> dict[str, Any]:
        key = {"secretKeyRef": {"name": "clients", "key": "api-key"}}
        container = {
            "name": "load",
            "image": self.image,
            "command": ["python", "-c", Path(load.__file__).read_text(encoding="utf-8"), f"http://{service}:8000"],
            "env": [{"name": "ELASTIC_API_KEY", "valueFrom": key}],
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        }
        spec = {
            "containers": [container],
            "nodeSelector": {HOSTNAME: self.hostnames[0]},
            "restartPolicy": "Never",
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        }
        return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "load"}, "spec": spec}

    def read_logs(self) -> dict[str, str]:
        """Return the logs of the releases' current and previous containers, where their nodes respond."""
        logs = {}
        for pod in self.pods("app.kubernetes.io/name=elastic-daemon"):
            with suppress(Failure):
                logs[pod.name] = self.kubectl("logs", pod.name)
                if pod.restarts:
                    logs[f"{pod.name}-previous"] = self.kubectl("logs", pod.name, "--previous")
        return logs


GET_ROUTE = """import os, sys, urllib.request as http
headers = {"Authorization": "Bearer " + os.environ["ELASTIC_API_KEY"]}
print(http.urlopen(http.Request(sys.argv[1], headers=headers), timeout=3).read().decode())"""


@dataclass(frozen=True)
class Release:
    cluster: Cluster
    name: str

    def deploy(self, image: str, *flags: str) -> None:
        """Install or upgrade the release, and wait for its rollout."""
        self._upgrade(self._values(image), "--wait", *flags)

    def _upgrade(self, values: dict[str, Any], *flags: str) -> None:
        self.cluster.helm("upgrade", "--install", self.name, str(CHART), "--values=-", *flags, stdin=values)

    def _values(self, image: str) -> dict[str, Any]:
        hostnames, (repository, _, tag) = self.cluster.hostnames, image.rpartition(":")
        return {
            "image": {"repository": repository, "tag": tag},
            "device": "cpu",
            "gpus": WORKERS * RANKS_PER_WORKER,
            "gpusPerNode": RANKS_PER_WORKER,
            "secrets": {"apiKey": "clients"},
            "timeouts": {"shutdown": 10},
            "gateway": _placed_on(hostnames[:1]),
            "head": {"replicas": HEADS, **_placed_on(hostnames[1 : 1 + HEADS])},
            "worker": {"spares": SPARES, **_placed_on(hostnames[1 + HEADS : NODES])},
        }

    def pods(self, component: str = "head,worker,daemon") -> list[Pod]:
        return self.cluster.pods(f"app.kubernetes.io/instance={self.name},app.kubernetes.io/component in ({component})")

    def leader(self) -> Pod:
        labeled = self.cluster.pods(f"elastic-daemon/leader={self.name}")
        if len(labeled) != 1:
            raise Failure(f"{len(labeled)} pods have the leader's label")
        return labeled[0]

    def get(self, route: str) -> Any:
        return json.loads(self.read(route))

    def read(self, route: str) -> str:
        """Ask the daemon, from the load's pod."""
        url = f"http://{self.name}-daemon:8000{route}"
        return self.cluster.kubectl("exec", "load", "--", "python", "-c", GET_ROUTE, url)

    def ranks(self) -> list[tuple[str, int]]:
        """Return the node and pid of each active rank."""
        return [(rank["host"], rank["pids"][0]) for rank in self.get("/health")["ranks"] if rank["state"] == "active"]

    def busy_worker(self) -> tuple[Pod, str, int]:
        """Return a pod with an active rank, its node, and the rank's pid."""
        node, pid = self.ranks()[0]
        return next(pod for pod in self.pods("worker") if pod.node == node), node, pid

    def wait_for_ranks(self, without: Callable[[str, int], bool] = lambda node, pid: False) -> None:
        def are_active() -> bool:
            return sum(not without(*rank) for rank in self.ranks()) == WORKERS * RANKS_PER_WORKER

        wait_for("all ranks to be active", are_active)

    def wait_until_whole(self) -> None:
        wait_for("all pods to be ready", lambda: [p.ready for p in self.pods()] == [True] * (HEADS + WORKERS + SPARES))
        self.wait_for_ranks()


class AutoscaledRelease(Release):
    """One head, and workers with one rank each. The test takes the place of KEDA."""

    MIN_WORKERS, MAX_WORKERS = 2, 3

    def deploy(self, image: str, *flags: str) -> None:
        is_new = not self.pods()
        self._upgrade(self._values(image), *flags)
        if is_new:
            self.scale_workers(self.MIN_WORKERS)
        wait_for("the pods to be ready", lambda: sum(pod.ready for pod in self.pods()) >= 1 + self.MIN_WORKERS)

    def _values(self, image: str) -> dict[str, Any]:
        values = super()._values(image)
        return values | {
            "gpus": self.MAX_WORKERS,
            "gpusPerNode": 1,
            "autoscale": {"mode": "on", "minGpus": self.MIN_WORKERS, "downWindow": 15, "scaler": "external"},
            "extraArgs": [f"--max-num-seqs={load.SURGE_CLIENTS // self.MAX_WORKERS}"],
            "head": values["head"] | {"replicas": 1},
            "worker": values["worker"] | {"spares": 0},
        }

    def scale_workers(self, replicas: int) -> None:
        self.cluster.kubectl("scale", f"deployment/{self.name}-worker", f"--replicas={replicas}")

    def follow_gauge(self, until: int) -> None:
        """Scale the workers to the recommended number, until there are `until` of them and each has a rank."""

        def step() -> bool:
            if not (gauge := re.search(rf"^{HOSTS_GAUGE} (\S+)$", self.read("/metrics"), re.MULTILINE)):
                raise Failure(f"/metrics has no {HOSTS_GAUGE}")
            self.scale_workers(hosts := int(float(gauge[1])))
            return hosts == len(self.pods("worker")) == len(self.ranks()) == until

        wait_for(f"{until} workers with ranks", step)

    def wait_until_whole(self) -> None:
        self.follow_gauge(until=self.MIN_WORKERS)


class ReplicatedRelease(Release):
    """Two single pods on different nodes, with the default timeouts."""

    REPLICAS = 2

    def _values(self, image: str) -> dict[str, Any]:
        values = super()._values(image)
        del values["timeouts"]
        worker = _placed_on(self.cluster.hostnames[1:NODES])
        return values | {"gpus": RANKS_PER_WORKER, "gpusPerNode": 0, "replicas": self.REPLICAS, "worker": worker}

    def wait_until_whole(self) -> None:
        wait_for("all pods to be ready", lambda: [pod.ready for pod in self.pods()] == [True] * self.REPLICAS)


def _placed_on(hostnames: list[str]) -> dict[str, Any]:
    terms = [{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": hostnames}]}]
    return {
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}},
        "resources": {"requests": {"cpu": "100m", "memory": "1Gi"}},
    }
