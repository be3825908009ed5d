"""The chart's pre-upgrade hook, with the real `check-upgrade`, against a server that responds like a head."""

import json
import os
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.cluster.compatibility import describe
from tests.unit.project.helm_chart import AUTOSCALED, MULTI, SINGLE, container_of, of_kind, pods

pytestmark = pytest.mark.long


class Head(HTTPServer):
    """Responds with `routes[path]`, and with 503 to other paths."""

    def __init__(self) -> None:
        self.routes = routes = {"/health": {"status": "ok"}, "/compatibility": describe()}

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.send_response(200 if self.path in routes else 503)
                self.end_headers()
                self.wfile.write(json.dumps(routes.get(self.path)).encode())

        super().__init__(("127.0.0.1", 0), Handler)


@pytest.fixture
def head(monkeypatch: pytest.MonkeyPatch) -> Iterator[Head]:
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    with Head() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def obstacle(head: Head, old: str | None, new: str, *, is_down: bool = False) -> str | None:
    """Run the hook that the `new` values render, for a release with the `old` ones."""
    container = container_of(pods(new)["upgrade"])
    env = {entry["name"]: entry["value"] for entry in container["env"] if "value" in entry}
    if old is not None:
        [config_map] = of_kind(old, "ConfigMap")
        [(name, source)] = ((entry["name"], entry["valueFrom"]) for entry in container["env"] if "valueFrom" in entry)
        assert source["configMapKeyRef"]["name"] == config_map["metadata"]["name"]
        env[name] = config_map["data"][source["configMapKeyRef"]["key"]]
    env["DAEMON_URL"] = env["HEALTH_URL"] = f"http://127.0.0.1:{head.server_port}"
    if is_down:
        env["IS_DOWN"] = "down"
    script: dict[str, Any] = {"__name__": "hook"}
    exec(container["command"][-1], script)
    script.update(ATTEMPTS=1, RETRY_S=0.0)
    return script["find_obstacle"](env)


def test_a_compatible_image_rolls_with_settings_that_ranks_do_not_share(head: Head) -> None:
    head.routes["/compatibility"]["version"] = "0.1.9"
    change = "image.tag=new,worker.spares=2,timeouts.hold=99,head.env[0].name=A,head.env[0].value=b"
    assert obstacle(head, MULTI, f"{MULTI},{change}") is None


def test_an_incompatible_image_is_refused(head: Head, capfd: pytest.CaptureFixture[str]) -> None:
    head.routes["/compatibility"]["vllm"] = "0.0.1"
    assert obstacle(head, MULTI, MULTI)
    assert "0.0.1" in capfd.readouterr().err


def test_an_image_that_cannot_be_checked_is_refused(head: Head) -> None:
    del head.routes["/compatibility"]
    assert obstacle(head, MULTI, MULTI)


@pytest.mark.parametrize(
    "change",
    [
        *("model=org/other", "gpus=32", "gpusPerNode=0", "tensorParallelSize=2", "surviveNodes=2"),
        *("extraArgs={--max-model-len=9}", "env[0].name=A", "secrets.hostsKey=other"),
    ],
)
def test_a_change_of_the_group_is_refused_by_name(head: Head, change: str) -> None:
    assert change.partition("=")[0].partition("[")[0] in obstacle(head, MULTI, f"{MULTI},{change}")


def test_autoscale_values_roll_unless_they_change_the_ranks(head: Head) -> None:
    change = "autoscale.mode=advise,autoscale.downWindow=60,autoscale.itl=0.1"
    assert obstacle(head, AUTOSCALED, f"{AUTOSCALED},{change}") is None
    assert "autoscale.minGpus" in obstacle(head, f"{MULTI},gpus=32", AUTOSCALED)
    assert "autoscale.minGpus" in obstacle(head, AUTOSCALED, f"{AUTOSCALED},autoscale.minGpus=24")
    assert "autoscale.scaler" in obstacle(head, AUTOSCALED, f"{AUTOSCALED},autoscale.scaler=keda")


def test_a_single_pod_can_change_its_model_but_not_its_mode(head: Head) -> None:
    assert obstacle(head, SINGLE, f"{SINGLE},model=org/other") is None
    assert obstacle(head, SINGLE, MULTI)


def test_gateways_cannot_come_or_go_in_a_rolling_update(head: Head) -> None:
    assert obstacle(head, f"{SINGLE},replicas=2", f"{SINGLE},replicas=3") is None
    assert "gateway" in obstacle(head, SINGLE, f"{SINGLE},replicas=2")
    assert "gateway" in obstacle(head, MULTI, f"{MULTI},gateway.enabled=false")
    assert "gateway" in obstacle(head, MULTI, f"{MULTI},secrets.gatewayKey=other")


def test_a_release_that_does_not_serve_can_be_fixed(head: Head) -> None:
    head.routes.clear()
    assert obstacle(head, MULTI, f"{MULTI},model=org/other", is_down=True) is None
    assert obstacle(head, None, MULTI) is None


def test_a_release_that_only_looks_down_is_not_stopped(head: Head) -> None:
    assert obstacle(head, MULTI, MULTI, is_down=True)
