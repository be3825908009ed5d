"""A model in S3 needs the store only for the first start."""

import socket
import subprocess
import sys
import tarfile

import httpx
import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.agent import Agent
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, assert_correct_output
from tests.support.certificates import make_hosts_key
from tests.support.s3_server import ACCESS_KEY, SECRET_KEY, S3Server

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

FLAGS = ("--dtype", "float32", "--data-parallel-size", "2", "--load-format", "runai_streamer")


@pytest.fixture
def server(tmp_path):
    with S3Server(tmp_path / "s3") as running:
        yield running


@pytest.fixture
def url(server):
    return server.upload("tiny", {path.name: path.read_bytes() for path in BUNDLED_MODEL.iterdir() if path.is_file()})


@pytest.mark.newer_vllm
def test_rank_returns_while_the_store_is_down(tmp_path, server, url):
    flags = *FLAGS, "--restore", "auto", "--download-dir", str(tmp_path / "cache"), "--served-model-name", "tiny-moe"
    with Cluster(tmp_path / "run", url, *flags, env=server.environment | {"ELASTIC_LOG_LEVEL": "debug"}) as cluster:
        server.stop()
        old = cluster.pid(1)
        assert_correct_output(cluster, during=lambda: cluster.kill(1))
        cluster.wait_for(lambda: cluster.active() == [0, 1] and cluster.pid(1) != old)
        assert_correct_output(cluster)
        cluster.verify_experts()
        assert httpx.get(f"{cluster.url}/v1/models").json()["data"][0]["root"] == url
        bundle = "bundle", "--runtime-dir", str(cluster.runtime_dir), "--output", str(tmp_path / "bundle.tar.gz")
        subprocess.run([sys.executable, "-m", "elastic_daemon.cli", *bundle], check=True)
    with tarfile.open(tmp_path / "bundle.tar.gz") as archive:
        archive.extractall(tmp_path / "bundle", filter="data")
    shown = cluster.log + "".join(path.read_text() for path in (tmp_path / "bundle").rglob("*.json"))
    assert ACCESS_KEY not in shown and SECRET_KEY not in shown


def test_worker_node_joins_only_with_the_objects_of_the_head_node(tmp_path, server, url):
    key = make_hosts_key(tmp_path / "hosts.pem")
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    flags = *FLAGS, "--served-model-name", "tiny-moe", "--hosts-key", str(key), "--hosts-listen", head
    environments = {name: server.environment | {"HF_HUB_CACHE": str(tmp_path / f"cache-{name}")} for name in "ab"}
    cluster = Cluster(tmp_path / "run", url, *flags, "--local-ranks", "1", env=environments["a"], warm=False)
    agents = []
    try:
        cluster.wait_for(lambda: cluster.events("waiting_for_hosts"), START_TIMEOUT_S)
        weights = (BUNDLED_MODEL / "model.safetensors").read_bytes()
        server.upload("tiny", {"model.safetensors": weights[:-4] + b"else"})
        agents.append(Agent(tmp_path, key, "b", head, environments["b"], warm=False))
        cluster.wait_for(lambda: "--revision" in agents[0].log.read_text(), START_TIMEOUT_S)
        agents[0].process.terminate()
        agents[0].process.wait()
        server.upload("tiny", {"model.safetensors": weights})
        agents.append(Agent(tmp_path, key, "c", head, environments["b"], warm=False))
        with cluster:
            assert {row["host"] for row in cluster.health()["ranks"]} > {"c"}
            assert_correct_output(cluster)
    finally:
        cluster.stop()
        for agent in agents:
            agent.process.kill()
            agent.process.wait()
