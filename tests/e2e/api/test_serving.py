"""The HTTP API of the bundled model on four ranks, with default settings."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import openai
import pytest
from prometheus_client.parser import text_string_to_metric_families

from elastic_daemon.api.paths import CONTROL_PATHS, CONTROL_TEMPLATES
from elastic_daemon.vllm_compat.versions import VERSION_BY_DEVICE
from tests.e2e.cluster import PROMPTS, Cluster, assert_correct_output, run_streams
from tests.support.documents import ROOT
from tests.support.messages import numbers_in

pytestmark = pytest.mark.e2e

VLLM_METRICS = ROOT / "tests" / "unit" / "project" / "data" / "vllm_metrics.json"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Not from the fork server, because some tests inspect the daemon's memory."""
    with Cluster(tmp_path_factory.mktemp("serving") / "run", warm=False) as running:
        yield running


@pytest.fixture
def client(cluster: Cluster) -> openai.OpenAI:
    return openai.OpenAI(base_url=f"{cluster.url}/v1", api_key="none", max_retries=0)


def test_completion_and_chat_return_correct_answers(client: openai.OpenAI) -> None:
    completion = client.completions.create(model="tiny-moe", prompt="add 384 + 729 =", max_tokens=20, temperature=0)
    chat = client.chat.completions.create(
        model="tiny-moe", messages=[{"role": "user", "content": "add 384 + 729"}], max_tokens=20, temperature=0
    )
    assert completion.choices[0].text.split()[0] == "1113"
    assert chat.choices[0].message.content is not None
    assert chat.choices[0].message.content.split()[0] == "1113"


def test_streamed_chat_equals_the_unstreamed_response(client: openai.OpenAI) -> None:
    body = {"model": "tiny-moe", "messages": [{"role": "user", "content": "sort 42 7 93 15"}], "temperature": 0}
    unstreamed = client.chat.completions.create(**body)
    chunks = list(client.chat.completions.create(**body, stream=True, stream_options={"include_usage": True}))
    text = "".join(chunk.choices[0].delta.content or "" for chunk in chunks if chunk.choices)
    assert text == unstreamed.choices[0].message.content
    assert text.split() == ["7", "15", "42", "93"]
    assert chunks[-1].usage == unstreamed.usage


def test_batch_is_served_unless_it_exceeds_the_queue(client: openai.OpenAI) -> None:
    body = {"model": "tiny-moe", "max_tokens": 4}
    batch = client.completions.create(**body, prompt=["copy 1 2 3", "copy 4 5"], n=3, temperature=1.0)
    assert len(batch.choices) == 6
    for too_many in ({"prompt": ["a"] * 4097}, {"prompt": ["a", "b"], "n": 2049}):
        with pytest.raises(openai.BadRequestError, match=r"\b4096\b"):
            client.completions.create(**body, **too_many)
    assert client.completions.create(**body, prompt="copy 1").choices, "refused requests do not occupy the queue"


def test_anthropic_clients_are_served(cluster: Cluster, client: openai.OpenAI) -> None:
    body = {"model": "tiny-moe", "max_tokens": 20, "messages": [{"role": "user", "content": "sort 42 7 93 15"}]}
    headers = {"x-api-key": "none", "anthropic-version": "2023-06-01"}
    with httpx.Client(base_url=cluster.url, headers=headers, timeout=60) as http:
        unstreamed = http.post("/v1/messages", json={**body, "temperature": 0}).json()
        text = unstreamed["content"][0]["text"]
        assert (unstreamed["type"], text.split()) == ("message", ["7", "15", "42", "93"])
        with http.stream("POST", "/v1/messages", json={**body, "temperature": 0, "stream": True}) as stream:
            events = [json.loads(line[6:]) for line in stream.iter_lines() if line.startswith("data: {")]
        deltas = [event["delta"] for event in events if event["type"] == "content_block_delta"]
        assert "".join(delta.get("text", "") for delta in deltas) == text
        counted = http.post("/v1/messages/count_tokens", json={key: body[key] for key in ("model", "messages")}).json()
        assert counted["input_tokens"] == unstreamed["usage"]["input_tokens"]


def test_batch_of_conversations_is_served(cluster: Cluster, client: openai.OpenAI) -> None:
    conversations = [[{"role": "user", "content": f"add {a} + 1"}] for a in (384, 729)]
    body = {"model": "tiny-moe", "messages": conversations, "max_tokens": 20, "temperature": 0}
    choices = httpx.post(f"{cluster.url}/v1/chat/completions/batch", json=body, timeout=60).json()["choices"]
    assert [choice["message"]["content"].split()[0] for choice in choices] == ["385", "730"]


def test_version_and_ping_routes_match_vllm(cluster: Cluster) -> None:
    assert httpx.get(f"{cluster.url}/version").json()["version"].startswith(VERSION_BY_DEVICE["cpu"])
    assert httpx.post(f"{cluster.url}/ping").status_code == httpx.get(f"{cluster.url}/ping").status_code == 200


def test_models_lists_the_bundled_model(client: openai.OpenAI) -> None:
    assert [model.id for model in client.models.list()] == ["tiny-moe"]


def test_unknown_model_is_a_404(client: openai.OpenAI) -> None:
    with pytest.raises(openai.NotFoundError):
        client.completions.create(model="other", prompt="x")


def test_health_describes_the_deployment(cluster: Cluster) -> None:
    health = httpx.get(f"{cluster.url}/health").json()
    assert health["status"] == "ok"
    assert health["model"] == "tiny-moe"
    assert health["data_parallel_size"] == {"target": 4, "active": 4}
    assert health["expert_safety"] == 1
    assert health["survivable_losses"] == 2
    assert [row["state"] for row in health["ranks"]] == ["active"] * 4
    assert len({pid for row in health["ranks"] for pid in row["pids"]}) == 4


@pytest.mark.parametrize("path", ["/livez", "/readyz"])
def test_probes(cluster: Cluster, path: str) -> None:
    assert httpx.get(cluster.url + path).status_code == 200


def test_metrics_combine_vllm_and_daemon_families(cluster: Cluster, client: openai.OpenAI) -> None:
    client.completions.create(model="tiny-moe", prompt="copy 1 2 3", max_tokens=5)
    families = {
        family.name: family for family in text_string_to_metric_families(httpx.get(f"{cluster.url}/metrics").text)
    }
    assert families["elastic_epoch"].samples[0].value == cluster.health()["epoch"]
    engines = {sample.labels["engine"] for sample in families["vllm:generation_tokens"].samples}
    assert engines == {"0", "1", "2", "3"}
    responded = {"handler": "/v1/completions", "method": "POST", "status": "2xx"}
    assert responded in [sample.labels for sample in families["http_requests"].samples]
    cache = families["vllm:cache_config_info"].samples[0].labels
    assert int(cache["num_gpu_blocks"]) == 4 * int(cache["kv_cache_size_tokens"]) // int(cache["block_size"])
    recorded = json.loads(VLLM_METRICS.read_text(encoding="utf-8"))["metrics"]
    exported = {
        name + "_total" * (family.type == "counter"): {
            "type": family.type,
            "labels": sorted({label for sample in family.samples for label in sample.labels} - {"le"}),
        }
        for name, family in families.items()
        if name.startswith("vllm:")
    }
    assert exported == recorded, "the alert rules and the Grafana dashboard are tested against this file"


def test_startup_events_are_in_order(cluster: Cluster) -> None:
    events = httpx.get(f"{cluster.url}/events").json()
    names = [event["event"] for event in events]
    expected = ["starting", "configured", "rank_starting", "rank_standby", "regrouping", "recovery_done"]
    assert [name for name in dict.fromkeys(names) if name in expected] == expected
    assert [event["url"] for event in events if event["event"] == "serving"] == [cluster.url]


def test_only_listed_routes_are_mounted(cluster: Cluster) -> None:
    for path in (
        "/invocations",
        "/pause",
        "/collective_rpc",
        "/v1/load_lora_adapter",
        "/server_info",
    ):
        assert httpx.post(cluster.url + path, json={}).status_code == 404, path
    ours = httpx.post(f"{cluster.url}/scale_elastic_ep", json={"new_data_parallel_size": 99})
    assert "--max-ranks" in ours.json()["error"]["message"], "the daemon's route, not vLLM's"
    routes = httpx.get(f"{cluster.url}/openapi.json", timeout=60).json()["paths"]  # generated on first use
    assert "/v1/chat/completions" in routes
    control = CONTROL_PATHS | CONTROL_TEMPLATES
    assert control <= set(routes)
    inference = ("/v1/", "/tokenize", "/detokenize", "/version", "/kv_event_sources")
    assert not {path for path in set(routes) - control if not path.startswith(inference)}


def test_everything_listens_on_loopback_only(cluster: Cluster) -> None:
    pids = {cluster.process.pid, *cluster.descendants()}
    listening = subprocess.run(["ss", "-Hltnp"], capture_output=True, text=True, check=True).stdout
    ours = [
        line.split()[3] for line in listening.splitlines() if {int(p) for p in re.findall(r"pid=(\d+)", line)} & pids
    ]
    assert ours
    assert all(address.startswith(("127.0.0.1:", "[::1]:")) for address in ours), ours


def test_runtime_files_are_private(cluster: Cluster) -> None:
    assert cluster.runtime_dir.stat().st_mode & 0o777 == 0o700
    assert (cluster.runtime_dir / "control.sock").stat().st_mode & 0o077 == 0


def test_master_and_supervisor_do_not_load_vllm(cluster: Cluster) -> None:
    for pid in (cluster.process.pid, cluster.supervisor_pid):
        assert "/vllm/" not in Path(f"/proc/{pid}/maps").read_text()


def test_load_spreads_over_ranks(cluster: Cluster) -> None:
    def check_load() -> None:
        cluster.wait_for(lambda: [row["in_flight"] for row in cluster.health()["ranks"]] == [4, 4, 4, 4], 5)

    run_streams(cluster, max_tokens=80, during=check_load, at_tokens=16)


def test_repeated_runs_give_the_same_tokens(cluster: Cluster) -> None:
    for _ in range(2):
        assert_correct_output(cluster)


def test_status_command_prints_a_table(cluster: Cluster) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "elastic_daemon.cli", "status", "--runtime-dir", str(cluster.runtime_dir)],
        capture_output=True,
        text=True,
        check=True,
    )
    assert "tiny-moe" in done.stdout
    assert done.stdout.count("active") >= 4


def test_runtime_directory_of_a_live_daemon_is_refused(cluster: Cluster) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "elastic_daemon.cli", "serve", "--port", "0", "--runtime-dir", str(cluster.runtime_dir)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 3
    assert done.stderr.startswith("elastic-daemon: ")
    assert str(cluster.runtime_dir) in done.stderr and cluster.process.pid in numbers_in(done.stderr)
    assert len(done.stderr.splitlines()) == 1


def test_busy_port_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    port = cluster.url.rsplit(":", 1)[1]
    done = subprocess.run(
        [sys.executable, "-m", "elastic_daemon.cli", "serve", "--port", port, "--runtime-dir", str(tmp_path / "r")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 3
    assert f"127.0.0.1:{port}" in done.stderr


def test_front_end_crash_keeps_the_ranks(cluster: Cluster) -> None:
    """The crash loses its requests but no rank, and the control routes respond in the meantime."""
    ranks = cluster.health()["ranks"]
    responded = []

    def kill() -> None:
        cluster.wait_for(lambda: cluster.health()["in_flight"] == len(PROMPTS))  # the count is reported periodically
        with cluster.without_front_end():
            responded.append(httpx.get(f"{cluster.url}/health").json()["status"])

    with pytest.raises(httpx.TransportError):
        run_streams(cluster, max_tokens=1800, during=kill, at_tokens=320)
    assert responded == ["recovering"]
    cluster.wait_until_ok(30)
    assert [row["pids"] for row in cluster.health()["ranks"]] == [row["pids"] for row in ranks]
    (lost,) = cluster.events("requests_lost")
    assert lost["count"] == len(PROMPTS)
    assert f"elastic_requests_lost_total {len(PROMPTS)}.0" in cluster.control("/metrics").text
    assert_correct_output(cluster, max_tokens=10)
    cluster.wait_for(lambda: running(cluster) == 0)  # the lost requests were aborted on the ranks


def running(cluster: Cluster) -> float:
    """Return the number of requests that ranks are running."""
    lines = httpx.get(f"{cluster.url}/metrics").text.splitlines()
    values = [float(line.rsplit(" ", 1)[1]) for line in lines if line.startswith("vllm:num_requests_running{")]
    assert values
    return sum(values)


def test_deployment_uses_less_than_4_gib(cluster: Cluster) -> None:
    sandboxes = len(cluster.find_processes("sandbox"))  # left by earlier tests
    cluster.wait_for(lambda: len(cluster.descendants()) == 12 + sandboxes, 30)  # a slow GPU gets a temporary NVML child
    pids = [cluster.process.pid, *cluster.descendants()]
    rollups = [Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in pids]
    shares = [int(line.split()[1]) for text in rollups for line in text.splitlines() if line.startswith("Pss:")]
    assert len(shares) == 13 + sandboxes, (
        "master, supervisor, two zygotes, log relay, front end, four ranks, the watchdog and its two children"
    )
    assert sum(shares) * 1024 < 4 << 30
