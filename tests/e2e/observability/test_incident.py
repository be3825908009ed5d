"""What an operator sees of a failed GPU, a changed checkpoint, a failover and a crash, and can report afterwards."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import time

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from elastic_daemon import __version__
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import Cluster
from tests.e2e.dashboard_page import figure

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SECRETS = {"ELASTIC_ADMIN_KEY": "admin-key-0123456789abcdef", "HF_TOKEN": "hf_0123456789abcdef"}
PROMPT = "a confidential prompt"


def command(cluster, *words, program="elastic_daemon.cli"):
    environment = os.environ | SECRETS | {"ELASTIC_RUNTIME_DIR": str(cluster.runtime_dir)}
    return subprocess.run([sys.executable, "-m", program, *words], env=environment, capture_output=True, text=True)


def samples(cluster, name):
    families = text_string_to_metric_families(cluster.control("/metrics").text)
    return [sample for family in families for sample in family.samples if sample.name == name]


def total(cluster, name, **labels):
    return sum(sample.value for sample in samples(cluster, name) if labels.items() <= sample.labels.items())


def bundle_of(cluster, path):
    assert (result := command(cluster, "bundle", "--output", str(path))).returncode == 0, result.stderr
    with tarfile.open(path) as archive:
        files = {entry.name.partition("/")[2]: archive.extractfile(entry).read().decode() for entry in archive}
    assert not [secret for secret in (*SECRETS.values(), PROMPT) if secret in "".join(files.values())]
    return files


def complete(cluster, **fields):
    return {"url": f"{cluster.url}/v1/completions", "json": {"prompt": PROMPT, "ignore_eos": True, **fields}}


def test_incident_from_the_fault_to_the_bundle(socket_dir, tmp_path, chromium):
    model, config = shutil.copytree(BUNDLED_MODEL, tmp_path / "model"), tmp_path / "daemon.toml"
    config.write_text("hold_timeout = 50\n")
    flags = str(model), "-dp", "3", "--config", str(config), "--state-dir", str(tmp_path / "state")
    flags += "--hf-token", SECRETS["HF_TOKEN"], "--disable-access-log-for-endpoints", "/v1/models"
    with Cluster(socket_dir / "run", *flags, env=SECRETS) as cluster:
        health = cluster.wait_until_ok()
        (build,) = samples(cluster, "elastic_build_info")
        assert (build.labels["version"], build.labels["weights"]) == (__version__, health["weights"])
        assert (
            'http_requests_total{handler="/v1/completions",method="POST",status="5xx"} 0'
            in httpx.get(f"{cluster.url}/metrics").text
        )

        httpx.get(f"{cluster.url}/v1/models").raise_for_status()
        chromium.open(f"{cluster.url}/dashboard")
        answer = httpx.post(**complete(cluster, max_tokens=20), headers={"X-Request-Id": "mine"}, timeout=60).json()
        (entry,) = cluster.wait_for(lambda: cluster.logged("request"))
        assert (entry["request_id"], entry["status"]) == (answer["id"], 200) and "mine" in answer["id"]
        chromium.wait(
            lambda: httpx.post(**complete(cluster, max_tokens=20), timeout=60) and figure(chromium, "ttft") != "—",
            "the TTFT is shown",
        )
        assert figure(chromium, "throughput") not in ("—", "0") and figure(chromium, "kv_cache").endswith("%")

        cluster.wait_for_watchdog(3)
        gpu = health["ranks"][2]["gpu"]
        fault = "simulate", "xid", "--gpu", gpu, "--code", "79"
        assert command(cluster, *fault, program="watchdog.cli").returncode == 0
        cluster.wait_for(cluster.last_shrink)
        (verdict,) = samples(cluster, "elastic_gpu_verdict_timestamp_seconds")
        assert (verdict.labels["UUID"], verdict.labels["rank"]) == (gpu, "2")
        assert verdict.value == pytest.approx(time.time(), abs=60)

        config.write_text("hold_timeout = 40\nmax_ranks = 9\n")
        result = json.loads(command(cluster, "reload", "--json").stdout)
        assert (result["applied"], result["needs_restart"]) == (["hold_timeout"], ["max_ranks"])
        config.write_text("hold_timeout = never\n")
        assert command(cluster, "reload").returncode == 2
        config.write_text("hold_timeout = 40\n")

        weights = model / "model.safetensors"
        weights.rename(tmp_path / "aside")
        cluster.wait_for(lambda: cluster.health()["checkpoint_error"])
        assert total(cluster, "elastic_checkpoint_usable") == 0 and cluster.events("checkpoint_status")
        (tmp_path / "aside").rename(weights)

        supervisor = cluster.supervisor_pid
        os.kill(supervisor, signal.SIGKILL)
        assert cluster.wait_for_failover(supervisor)["needs_restart"] == ["max_ranks"]
        assert total(cluster, "elastic_recovery_seconds_count", kind="shrink", phase="total") == 1
        assert total(cluster, "elastic_unplanned_restarts_total") == 1
        cluster.wait_for(lambda: total(cluster, "elastic_planned_recoveries_total") == 1)

        cluster.wait_for(lambda: len(cluster.events("watchdog_alive")) == 2)
        files = bundle_of(cluster, tmp_path / "running.tar.gz")
        (failed,) = (row for row in json.loads(files["watchdog.json"])["gpus"] if row["uuid"] == gpu)
        assert failed["serial"] and failed["pci_address"] and "xid:79" in files["events.json"]

        (saved,) = (tmp_path / "state").glob("history-*/run.json")
        with httpx.stream("POST", **complete(cluster, max_tokens=400, n=16, stream=True), timeout=60):
            cluster.wait_for(lambda: json.loads(saved.read_text())["in_flight"])
            cluster.process.kill()
        cluster.wait_for_exit()
        text = "".join(bundle_of(cluster, tmp_path / "down.tar.gz").values())
        assert all(fact in text for fact in ("xid:79", failed["serial"], "hold_timeout", "shrink", __version__))

    with Cluster(socket_dir / "run", *flags, "-dp", "2", env=SECRETS) as cluster:
        assert total(cluster, "elastic_unplanned_restarts_total", cause="crash") == 1
        assert total(cluster, "elastic_requests_lost_total") > 0
        assert total(cluster, "elastic_recovery_seconds_count", kind="shrink", phase="total") == 1
        events = [json.loads(line) for line in command(cluster, "events", "--json").stdout.splitlines()]
        ids = [event["id"] for event in events]
        assert ids == sorted(set(ids))
        assert {"verdict", "unplanned_restart", "requests_lost"} <= {event["event"] for event in events}

    with Cluster(socket_dir / "run", *flags, "-dp", "2", env=SECRETS) as cluster:
        assert total(cluster, "elastic_unplanned_restarts_total") == total(cluster, "elastic_requests_lost_total") == 0
        assert [event["id"] > ids[-1] for event in cluster.events("starting")] == [True]
