"""A daemon configured from a file: mutual TLS, limits, file permissions, reload and certificate renewal."""

import contextlib
import os
import signal
import socket
import ssl
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest
import requests
import schemathesis

from elastic_daemon.api.paths import CONTROL_PATHS, CONTROL_TEMPLATES
from tests.e2e.cluster import Cluster
from tests.e2e.workstation import Workstation
from tests.support.certificates import write_ca_signed
from tests.support.documented_commands import OVER_TLS
from tests.support.fuzzing import fuzz

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ADMIN = {"Authorization": "Bearer secret-admin"}


def test_tls_and_reloaded_settings_survive_failover(tmp_path: Path) -> None:
    workstation = Workstation.create(tmp_path)
    keys, admin = tmp_path / "keys", tmp_path / "admin"
    keys.write_text("secret-one\n")
    admin.write_text("secret-admin\n")
    (file := tmp_path / "daemon.toml").write_text(
        f"data-parallel-size = 2\nsurvive-losses = 1\napi-key-file = '{keys}'\nadmin-key-file = '{admin}'\n"
        f"{workstation.settings}enable-ssl-refresh = true\nmax-body-size = 2048\n[vllm]\nmax-model-len = 128\n"
    )
    with Cluster(tmp_path / "run", "--config", str(file), env={"ELASTIC_RESTORE": "auto"}) as cluster:
        assert cluster.health()["url"].startswith("https://")
        url = cluster.url.replace("http://127.0.0.1", "https://localhost")
        with httpx.Client(base_url=url, verify=workstation.context(), timeout=60) as http:
            _assert_serves(http, "secret-one")
            _assert_client_certificate_is_required(url, workstation)
            models = http.get("/v1/models", headers={"Authorization": "Bearer secret-one"}).json()
            assert models["data"][0]["max_model_len"] == 128
            _assert_limits(http)
            _assert_private(cluster)
            _reload(cluster, http, file, keys)
            os.kill(killed := cluster.supervisor_pid, signal.SIGKILL)
            cluster.wait_for_failover(killed)
            _renew(cluster, workstation)
            with cluster.without_front_end():
                assert http.get("/events", headers=ADMIN).status_code == 200, "the supervisor serves TLS too"
                _assert_client_certificate_is_required(url, workstation)
            cluster.wait_until_ok(30)
            cluster.wait_for(lambda: _status(http, "secret-two") == 200)
            assert _status(http, "secret-one") == 401, "the new supervisor has the reloaded keys"
            _assert_commands_work(cluster, workstation, url)
            _fuzz(cluster, http, workstation)
        assert "secret" not in cluster.log


def _status(http: httpx.Client, key: str) -> int:
    body = {"model": "tiny-moe", "prompt": "copy 1 2 3", "max_tokens": 4}
    return http.post("/v1/completions", json=body, headers={"Authorization": f"Bearer {key}"}).status_code


def _assert_serves(http: httpx.Client, key: str) -> None:
    assert _status(http, key) == 200
    assert _status(http, "guess") == 401


def _assert_limits(http: httpx.Client) -> None:
    for path in ("/v1/completions", "/scale_elastic_ep"):
        assert http.post(path, json={"prompt": "x" * 3000}, headers=ADMIN).status_code == 413, path
    assert http.get("/health", headers={"X": "x" * 70_000}).status_code == 431


def _assert_private(cluster: Cluster) -> None:
    """No file in the runtime directory is accessible to other users."""
    paths = [cluster.runtime_dir, *cluster.runtime_dir.rglob("*")]
    assert {path.name for path in paths} >= {"control.sock", "http.sock", "input.sock", "daemon.lock"}
    modes = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):  # the watchdog replaces its file twice a second
            modes[path] = stat.S_IMODE(path.stat().st_mode)
    assert not [path for path, mode in modes.items() if mode & 0o077]


def _reload(cluster: Cluster, http: httpx.Client, file: Path, keys: Path) -> None:
    before = {rank: cluster.pid(rank) for rank in cluster.active()}
    text = file.read_text()
    keys.write_text("secret-two\n")
    file.write_text("hold-timeout = 33\n" + text.replace("= 128", "= 64").replace("survive-losses = 1", "port = 1"))
    cluster.process.send_signal(signal.SIGHUP)
    (event,) = cluster.wait_for(lambda: cluster.events("reloaded"))
    assert set(event["applied"]) == {"hold_timeout", "api_key"}
    assert set(event["needs_restart"]) == {"survive_losses", "vllm.max_model_len"}, "the --port flag overrides the file"
    cluster.wait_for(lambda: _status(http, "secret-two") == 200)
    assert _status(http, "secret-one") == 401
    file.write_text("hold-timeout = 34\nno-such-setting = 1\n")
    cluster.process.send_signal(signal.SIGHUP)
    (failed,) = cluster.wait_for(lambda: cluster.events("reload_failed"))
    assert f"{file}:2" in failed["reason"] and "no-such-setting" in failed["reason"]
    assert _status(http, "secret-two") == 200
    assert {rank: cluster.pid(rank) for rank in cluster.active()} == before
    file.write_text(text)


def _renew(cluster: Cluster, workstation: Workstation) -> None:
    """A renewed certificate is picked up automatically, and an invalid one is ignored."""
    pair = (workstation.daemon.cert, workstation.daemon.key)
    old = [path.read_bytes() for path in pair]
    (directory := workstation.directory / "renewed").mkdir()
    renewed = write_ca_signed(directory)
    for path, new in zip(pair, (renewed.cert, renewed.key), strict=True):
        path.write_bytes(new.read_bytes())
    cluster.wait_for(lambda: cluster.events("certificate_renewed"))
    expected = ssl.PEM_cert_to_DER_cert(renewed.cert.read_text())
    cluster.wait_for(lambda: _served(cluster, workstation) == expected)
    workstation.daemon.key.write_text("half of a key")
    (event,) = cluster.wait_for(lambda: cluster.events("certificate_unreadable"))
    assert str(workstation.daemon.key.parent) in event["reason"]
    assert _served(cluster, workstation) == expected
    for path, content in zip(pair, old, strict=True):
        path.write_bytes(content)
    cluster.wait_for(lambda: _served(cluster, workstation) == ssl.PEM_cert_to_DER_cert(old[0].decode()))


def _served(cluster: Cluster, workstation: Workstation) -> bytes | None:
    """Return the certificate that a new connection is served."""
    context = workstation.context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    port = httpx.URL(cluster.url).port
    with socket.create_connection(("127.0.0.1", port), 10) as plain, context.wrap_socket(plain) as secured:
        return secured.getpeercert(binary_form=True)


def _assert_client_certificate_is_required(url: str, workstation: Workstation) -> None:
    """In its own thread: a failed write can stay in OpenSSL's error queue, and fail the thread's next read."""
    with ThreadPoolExecutor(1) as thread:
        thread.submit(_assert_refused_without_certificate, url, workstation).result()


def _assert_refused_without_certificate(url: str, workstation: Workstation) -> None:
    """This includes probes."""
    with httpx.Client(base_url=url, verify=workstation.context(client_cert=False)) as client:
        with pytest.raises(httpx.TransportError):
            client.get("/livez")


def _assert_commands_work(cluster: Cluster, workstation: Workstation, url: str) -> None:
    """The documented commands work over TLS, and the watchdog needs no client certificate."""
    for line in OVER_TLS:
        drill = "drill" in line
        done = workstation.run(f"{line} --streams 2 --tokens 40" if drill else line, url)
        assert done.returncode == 0, done.stdout + done.stderr
        if drill:
            cluster.wait_until_ok(30)
    assert cluster.events("rank_excluded"), "the drill killed a rank"
    assert cluster.health()["watchdog"]["state"] == "alive"


def _fuzz(cluster: Cluster, http: httpx.Client, workstation: Workstation) -> None:
    """Fuzz the control routes in the front end's OpenAPI document. This leaves the deployment in any state."""
    (front_end,) = cluster.find_processes("front end")
    document = http.get("/openapi.json", headers=ADMIN).json()
    assert {"/v1/completions", "/scale_elastic_ep", "/events"} <= set(document["paths"])
    document["paths"] = {
        path: it for path, it in document["paths"].items() if path in CONTROL_PATHS | CONTROL_TEMPLATES
    }
    schema = schemathesis.openapi.from_dict(document)
    with requests.Session() as session:  # one handshake for all
        sent: dict[str, Any] = {"base_url": str(http.base_url), "headers": ADMIN, "timeout": 1, "session": session}
        sent |= {
            "verify": str(workstation.daemon.authority),
            "cert": (str(workstation.operator.cert), str(workstation.operator.key)),
        }
        seen = fuzz(schema, 3, lambda case: case.call(**sent))
    assert set(document["paths"]) == {label.partition(" ")[2] for label in seen}
    assert set.union(*seen.values()) >= {200, 400, 404}
    assert cluster.process.poll() is None
    assert cluster.find_processes("front end") == [front_end], "the front end did not restart"
