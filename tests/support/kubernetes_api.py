"""A small Kubernetes API server on loopback: Leases, pods, evictions and access reviews in one namespace."""

from __future__ import annotations

import copy
import itertools
import json
import re
import threading
import uuid
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

NAMESPACE = "serving"
PATH = re.compile(rf"/apis?/.*/namespaces/{NAMESPACE}/(leases|pods)(?:/([^/]+))?(/eviction)?")
MICRO_TIME = re.compile(r".*:\d\d\.\d{6}Z")

Json = dict[str, Any]


class FakeApiServer:
    """A context manager. Each pod has its own token, so that a test can cut one off by adding it to `unreachable`."""

    def __init__(self, directory: Path) -> None:
        self.pods: dict[str, Json] = {}
        self.leases: dict[str, Json] = {}
        self.unreachable: set[str] = set()
        self.denied: set[str] = set()
        """Rights that access reviews deny, such as "patch pods"."""
        self.evicted: list[str] = []
        self.disruptions_allowed = True
        self._directory = directory
        self._versions = itertools.count(1)
        self._lock = threading.Lock()
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), type("Handler", (_Handler,), {"api": self}))

    def __enter__(self) -> FakeApiServer:
        threading.Thread(target=self._server.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def add_pod(self, name: str, labels: dict[str, str], node: str = "node", ready: bool = True) -> dict[str, str]:
        """Add a running pod, which is newer than all others. Return the environment of a process in it."""
        with self._lock:
            created = datetime.fromtimestamp(next(self._versions), UTC).isoformat()
            metadata = {"name": name, "uid": str(uuid.uuid4()), "labels": {**labels}, "creationTimestamp": created}
            self.pods[name] = {"metadata": metadata, "spec": {"nodeName": node, "containers": []}}
            self._set_ready(name, ready)
        kubeconfig = self._directory / f"{name}.kubeconfig"
        config = {
            "clusters": [{"name": "it", "cluster": {"server": f"http://127.0.0.1:{self._server.server_port}"}}],
            "users": [{"name": "it", "user": {"token": name}}],
            "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it", "namespace": NAMESPACE}}],
            "current-context": "it",
        }
        kubeconfig.write_text(json.dumps(config))
        return {"KUBECONFIG": str(kubeconfig), "POD_NAME": name}

    def add_head(self, name: str, lease: str, ready: bool = True) -> dict[str, str]:
        return self.add_pod(name, {"elastic-daemon/lease": lease}, ready=ready)

    def set_health_port(self, name: str, port: int) -> None:
        """Give the pod the loopback address, and a container port named `health`."""
        with self._lock:
            pod = self.pods[name]
            pod["spec"]["containers"] = [{"name": "head", "ports": [{"name": "health", "containerPort": port}]}]
            self._bump(pod)["status"]["podIP"] = "127.0.0.1"

    def set_ready(self, name: str, ready: bool) -> None:
        with self._lock:
            self._set_ready(name, ready)

    def labelled(self, label: str) -> set[str]:
        with self._lock:
            return {name for name, pod in self.pods.items() if label in pod["metadata"]["labels"]}

    def _set_ready(self, name: str, ready: bool) -> None:
        conditions = [{"type": "Ready", "status": str(ready)}]
        self.pods[name].setdefault("status", {"phase": "Running"})["conditions"] = conditions
        self._bump(self.pods[name])

    def _bump(self, item: Json) -> Json:
        item["metadata"]["resourceVersion"] = str(next(self._versions))
        return item

    def respond(self, method: str, url: str, body: Json) -> tuple[int, Json]:
        with self._lock:
            return copy.deepcopy(self._respond(method, url, body))

    def _respond(self, method: str, url: str, body: Json) -> tuple[int, Json]:
        parts = urlsplit(url)
        if parts.path.endswith("/selfsubjectaccessreviews"):
            asked = body["spec"]["resourceAttributes"]
            right = f"{asked['verb']} {asked['resource']}/{asked.get('subresource', '')}".rstrip("/")
            return 201, {**body, "status": {"allowed": right not in self.denied}}
        if (match := PATH.fullmatch(parts.path)) is None:
            return _status(404, "no such path")
        kind, name, eviction = match.groups()
        items = self.leases if kind == "leases" else self.pods
        if kind == "leases" and body and not MICRO_TIME.fullmatch(body["spec"]["renewTime"]):
            return _status(400, "renewTime needs six decimals")
        if name is None and method == "GET":
            terms = [term.split("=") for term in parse_qs(parts.query)["labelSelector"][0].split(",")]
            if any(len(term) != 2 for term in terms):
                return _status(400, "unable to parse the selector")
            wanted = dict(terms).items()
            return 200, {"items": [item for item in items.values() if wanted <= item["metadata"]["labels"].items()]}
        if name is None:
            if body["metadata"]["name"] in items:
                return _status(409, "already exists")
            body["metadata"]["uid"] = str(uuid.uuid4())
            return 201, items.setdefault(body["metadata"]["name"], self._bump(body))
        if (item := items.get(name)) is None:
            return _status(404, f"{name} not found")
        if method == "GET":
            return 200, item
        if eviction:
            return self._evict(item["metadata"], body)
        if body["metadata"].get("resourceVersion") != item["metadata"]["resourceVersion"]:
            return _status(409, "the object has been modified")
        if method == "PUT":
            items[name] = body
        else:
            for key in ("labels", "annotations"):
                merged = item["metadata"].get(key, {}) | body["metadata"][key]
                item["metadata"][key] = {key: value for key, value in merged.items() if value is not None}
        return 200, self._bump(items[name])

    def _evict(self, metadata: Json, eviction: Json) -> tuple[int, Json]:
        if eviction["deleteOptions"]["preconditions"]["uid"] != metadata["uid"]:
            return _status(409, "the uid differs")
        if not self.disruptions_allowed:
            return _status(429, "Cannot evict pod as it would violate the pod's disruption budget.")
        metadata["deletionTimestamp"] = datetime.now(UTC).isoformat()
        self.evicted.append(metadata["name"])
        return _status(201, "")


def _status(code: int, message: str) -> tuple[int, Json]:
    return code, {"kind": "Status", "apiVersion": "v1", "metadata": {}, "code": code, "message": message}


class _Handler(BaseHTTPRequestHandler):
    api: FakeApiServer

    def _handle(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        if self.headers["Authorization"].removeprefix("Bearer ") in self.api.unreachable:
            return  # the connection closes without a response
        status, result = self.api.respond(self.command, self.path, body)
        content = json.dumps(result).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = do_PATCH = _handle  # noqa: N815

    def log_message(self, format: str, *args: Any) -> None:
        pass
