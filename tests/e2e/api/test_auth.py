"""API keys and the admin key, on a real socket, with and without a front end."""

import http.client
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import openai
import pytest

from tests.e2e.cluster import Cluster
from tests.support import proc
from tests.support.messages import numbers_in, words_in

pytestmark = pytest.mark.e2e

KEYED = ("--data-parallel-size", "2", "--survive-losses", "0", "--api-key", "secret-one", "--api-key", "secret-two")


ADMIN_KEY = "secret-admin"
ADMIN = {"Authorization": f"Bearer {ADMIN_KEY}"}
USER = {"Authorization": "Bearer secret-two"}


def test_routes_require_the_right_key_and_keys_are_not_leaked(tmp_path: Path) -> None:
    # Without a front end, each request for an unknown path is held until the timeout.
    flags = ("--allowed-origins", '["https://chat.example"]', "--hold-timeout", "2")
    # Not from the fork server: the keys must be on a real command line.
    with Cluster(tmp_path / "run", *KEYED, *flags, env={"ELASTIC_ADMIN_KEY": ADMIN_KEY}, warm=False) as cluster:
        keyed = openai.OpenAI(base_url=f"{cluster.url}/v1", api_key="secret-two", max_retries=0)
        assert keyed.completions.create(model="tiny-moe", prompt="copy 1 2 3", max_tokens=4).choices
        anonymous = openai.OpenAI(base_url=f"{cluster.url}/v1", api_key="guess", max_retries=0)
        with pytest.raises(openai.AuthenticationError):
            anonymous.completions.create(model="tiny-moe", prompt="copy 1 2 3", max_tokens=4)
        _assert_only_probes_are_open(cluster.url)
        preflight = {"Origin": "https://chat.example", "Access-Control-Request-Method": "POST"}
        allowed = httpx.options(f"{cluster.url}/v1/completions", headers=preflight)
        assert allowed.status_code == 200, "vLLM answers a preflight request without a key"
        assert allowed.headers["access-control-allow-origin"] == "https://chat.example"
        elsewhere = {**preflight, "Origin": "https://evil.example"}
        assert httpx.options(f"{cluster.url}/v1/completions", headers=elsewhere).status_code == 400
        assert httpx.options(f"{cluster.url}/events", headers=preflight).status_code == 401
        _assert_operations_need_the_admin_key(cluster.url)
        assert httpx.post(
            f"{cluster.url}/scale_elastic_ep", json={"new_data_parallel_size": 2}, headers=ADMIN
        ).is_success
        _assert_local_commands_need_no_key(cluster)
        _assert_drill_names_the_key_variable(cluster)
        _assert_keys_are_not_leaked(cluster)

        with cluster.without_front_end():
            _assert_only_probes_are_open(cluster.url)
            _assert_operations_need_the_admin_key(cluster.url)


def _assert_only_probes_are_open(url: str) -> None:
    assert set(httpx.get(f"{url}/health").json()) == {"status"}
    for path in ("/livez", "/readyz", "/metrics"):
        assert httpx.get(url + path).status_code in (200, 503), path
    for path in ("/v1/models", "/events", "/experts", "/openapi.json"):
        assert httpx.get(url + path).status_code == 401, path
    assert httpx.post(f"{url}/tokenize", json={"prompt": "x"}).status_code == 401


def _assert_operations_need_the_admin_key(url: str) -> None:
    body = {"new_data_parallel_size": 3}
    for path in ("/scale_elastic_ep", "/ranks/0/drain", "/ranks/0/exclude", "/gpus/GPU-1/release", "/automation"):
        assert httpx.post(url + path, json=body).status_code == 401, path
        assert httpx.post(url + path, json=body, headers=USER).status_code == 403, path
    verify = f"{url}/experts/verify"
    assert [httpx.get(verify, headers=headers).status_code for headers in ({}, USER)] == [401, 403]
    scale = f"{url}/scale_elastic_ep"
    assert httpx.post(scale, json=body, headers={**ADMIN, "Origin": "http://evil.example"}).status_code == 403
    assert httpx.post(scale, content=b"{}", headers=ADMIN).status_code == 415
    too_many = httpx.post(scale, json=body, headers=ADMIN)
    assert (too_many.status_code, too_many.json()["error"]["code"]) == (400, 400)
    message = too_many.json()["error"]["message"]
    assert "--max-ranks" in message and 2 in numbers_in(message)
    assert httpx.post(f"{url}/is_scaling_elastic_ep", headers=USER).json()["is_scaling_elastic_ep"] is False
    assert httpx.get(f"{url}/operations/op-0", headers=USER).status_code == 404
    for detour in ("/operations/../scale_elastic_ep", "/operations/..%2Fscale_elastic_ep", "/health/../automation"):
        assert _post_raw_path(url, detour) in (404, 503), f"{detour} must not reach a control route"


def _post_raw_path(url: str, path: str) -> int:
    """POST with an API key, without normalizing the path. Return the status."""
    connection = http.client.HTTPConnection(urlsplit(url).netloc)
    connection.request("POST", path, b'{"enabled": false}', {**USER, "Content-Type": "application/json"})
    status = connection.getresponse().status
    connection.close()
    return status


def _assert_local_commands_need_no_key(cluster: Cluster) -> None:
    command = [sys.executable, "-m", "elastic_daemon.cli"]
    target = ["--runtime-dir", str(cluster.runtime_dir)]
    done = subprocess.run([*command, "scale", "2", *target], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "done" in words_in(done.stdout) and numbers_in(done.stdout).count(2) >= 2


def _assert_drill_names_the_key_variable(cluster: Cluster) -> None:
    command = [sys.executable, "-m", "elastic_daemon.cli", "drill", "--url", cluster.url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 2
    assert "ELASTIC_API_KEY" in done.stderr.splitlines()[-1]


def _assert_keys_are_not_leaked(cluster: Cluster) -> None:
    assert "secret" not in cluster.log
    for path in ("/metrics", "/events", "/health", "/operations"):
        assert "secret" not in cluster.control(path).text, path
    for pid in cluster.descendants():
        assert "secret" not in proc.read(pid, "cmdline")
    assert ADMIN_KEY not in proc.read(cluster.process.pid, "cmdline")
