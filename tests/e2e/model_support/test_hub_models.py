"""A model given by its hub id needs the hub only for the first start."""

import json
import os
import shutil
import socket
import subprocess
import sys

import httpx
import pytest
from safetensors.torch import load_file, save

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.agent import Agent
from tests.e2e.cluster import START_TIMEOUT_S, Cluster, assert_correct_output
from tests.support.certificates import make_hosts_key
from tests.support.hub_mirror import HubMirror
from tests.support.messages import numbers_in, words_in

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

MODEL = "acme/tiny-moe"
FLAGS = ("--served-model-name", "tiny-moe", "--dtype", "float32", "--data-parallel-size", "2", "--restore", "auto")
PADDING = 24 << 20
"""Makes progress observable: huggingface_hub writes to disk every 10 MiB."""


def shards():
    """Return the bundled weights as two files with an index. The second one is padded to take a while."""
    weights = load_file(BUNDLED_MODEL / "model.safetensors")
    names = sorted(weights)
    parts = {"model-1-of-2.safetensors": names[::2], "model-2-of-2.safetensors": names[1::2]}
    files = {
        file: save({name: weights[name] for name in part}, {"format": "pt", "padding": "." * PADDING * number})
        for number, (file, part) in enumerate(parts.items())
    }
    index = {
        "metadata": {"total_size": sum(map(len, files.values()))},
        "weight_map": {name: file for file, part in parts.items() for name in part},
    }
    return files | {"model.safetensors.index.json": json.dumps(index).encode(), "model.safetensors": b"not indexed"}


@pytest.fixture
def mirror():
    with HubMirror() as running:
        running.publish(MODEL, BUNDLED_MODEL, shards())
        yield running


def from_hub(directory, mirror, *flags):
    """Not from the fork server, because huggingface_hub reads its environment variables on import."""
    return Cluster(directory / "run", MODEL, *FLAGS, *flags, env=mirror.environment(directory / "hf"), warm=False)


def kill_and_wait_for_restart(cluster, rank):
    old = cluster.pid(rank)
    cluster.kill(rank)
    cluster.wait_for(lambda: cluster.active() == [0, 1] and cluster.pid(rank) != old, 60)


@pytest.mark.newer_vllm(slow=True)
def test_model_is_downloaded_once_and_recovery_needs_no_hub(tmp_path, mirror):
    mirror.pause_s = 0.25
    umask = os.umask(0o002)  # as for a cache that a team shares
    try:
        cluster = from_hub(tmp_path, mirror, "--download-dir", str(tmp_path / "models"))
    finally:
        os.umask(umask)
    try:
        cluster.wait_for(lambda: cluster.logged("downloading") and MODEL in cluster.health()["doing"], START_TIMEOUT_S)
        assert not cluster.events("rank_starting")
    except BaseException:
        cluster.stop()
        raise
    with cluster:
        assert cluster.logged("downloading")[0]["total_bytes"] > PADDING
        assert not [path for path in mirror.requests if path.endswith("/model.safetensors")]
        shared = [path for cache in ("models", "hf/hub") for path in (tmp_path / cache).rglob("*")]
        assert shared
        # huggingface_hub keeps a commit's file list private under any umask. Other users just fetch it again.
        lists = {path for path in shared if path.match("trees/*.json")}
        assert not [path for path in shared if path not in lists and not path.stat().st_mode & 0o040]
        mirror.pause_s, mirror.unresponsive = 0.0, True
        mirror.requests.clear()

        assert_correct_output(cluster, during=lambda: kill_and_wait_for_restart(cluster, 1))
        with cluster.without_front_end():
            pass
        cluster.wait_until_ok()
        assert_correct_output(cluster)
        cluster.verify_experts()
        chat = {"messages": [{"role": "user", "content": "add 384 + 729 ="}], "temperature": 0, "max_tokens": 20}
        assert "1113" in httpx.post(f"{cluster.url}/v1/chat/completions", json=chat, timeout=60).text
        assert httpx.get(f"{cluster.url}/v1/models").json()["data"][0]["root"] == MODEL
        assert not mirror.requests

        # The cache is deleted, and the branch has moved to other weights.
        mirror.unresponsive = False
        mirror.publish(MODEL, BUNDLED_MODEL, {"model.safetensors": b"another"})
        shutil.rmtree(tmp_path / "models")
        kill_and_wait_for_restart(cluster, 0)
        assert cluster.logged("snapshot_gone")
        assert_correct_output(cluster)
        cluster.verify_experts()
        assert all(line.startswith("{") for line in cluster.log.splitlines())


def test_daemon_starts_from_the_cache_while_the_hub_is_down(tmp_path, mirror):
    mirror.status = 503
    status, log = from_hub(tmp_path, mirror).wait_for_exit()
    [error] = [line for line in log.splitlines() if line.startswith("elastic-daemon: ")]
    assert status == 3
    assert MODEL in error and 503 in numbers_in(error) and str(tmp_path / "hf") in error

    mirror.status = None
    with from_hub(tmp_path, mirror, "--code-revision", "main") as cluster:
        assert cluster.logged("no_snapshot")

    mirror.status = 429
    with from_hub(tmp_path, mirror) as cluster:
        assert cluster.logged("model_hub_down") and not cluster.logged("no_snapshot")
        assert_correct_output(cluster, during=lambda: kill_and_wait_for_restart(cluster, 1))


def test_read_only_cache_serves_its_commit_after_the_branch_has_moved(tmp_path, mirror):
    with from_hub(tmp_path, mirror) as cluster:
        commit = cluster.health()["commit"]
    mirror.publish(MODEL, BUNDLED_MODEL, {"model.safetensors": b"another"})
    mount = 'mount --bind -o ro "$HF_HOME" "$HF_HOME" && exec "$@"'  # permissions would not stop root
    wrapper = "unshare", "--map-root-user", "--mount", "sh", "-c", mount, "sh"
    if subprocess.run([*wrapper, "true"], env=os.environ | mirror.environment(tmp_path / "hf")).returncode:
        pytest.skip("this user cannot create a mount namespace")
    environment = mirror.environment(tmp_path / "hf")
    with Cluster(tmp_path / "run", MODEL, *FLAGS, env=environment, warm=False, wrapper=wrapper) as cluster:
        assert cluster.health()["commit"] == commit and cluster.logged("model_cache_read_only")
        assert_correct_output(cluster, during=lambda: kill_and_wait_for_restart(cluster, 1))


def test_plan_command_downloads_no_weights(tmp_path, mirror):
    def plan(model):
        command = [sys.executable, "-m", "elastic_daemon.cli", "plan", model, "--data-parallel-size", "4"]
        environment = os.environ | mirror.environment(tmp_path)
        return subprocess.run(
            [*command, "--gpu-memory", "1", "--json"], env=environment, capture_output=True, text=True
        )

    mirror.publish(MODEL, BUNDLED_MODEL)
    ours, theirs = (json.loads(plan(model).stdout)["model"] for model in (str(BUNDLED_MODEL), MODEL))
    assert theirs == ours
    assert not [path for path in mirror.downloads if path.endswith(".safetensors")]
    unknown = plan("acme/unknown")
    assert unknown.returncode == 2
    assert unknown.stderr.startswith("elastic-daemon: ")
    assert "acme/unknown" in unknown.stderr and 404 in numbers_in(unknown.stderr)


def test_node_that_joins_later_downloads_the_commit_of_the_head_node(tmp_path, mirror):
    key = make_hosts_key(tmp_path / "hosts.pem")
    with socket.create_server(("127.0.0.1", 0)) as free:
        head = f"127.0.0.1:{free.getsockname()[1]}"
    cluster = from_hub(tmp_path, mirror, "--hosts-key", str(key), "--hosts-listen", head, "--local-ranks", "1")
    agent = None
    try:
        cluster.wait_for(lambda: cluster.events("waiting_for_hosts"), START_TIMEOUT_S)
        mirror.publish(MODEL, BUNDLED_MODEL, {"model.safetensors": b"another"})
        mirror.pause_s = 0.25
        agent = Agent(tmp_path, key, "b", head, mirror.environment(tmp_path / "hf-b"), warm=False)
        cluster.wait_for(
            lambda: MODEL in (doing := cluster.health()["doing"]) and "b" in words_in(doing), START_TIMEOUT_S
        )
        with cluster:
            assert {row["host"] for row in cluster.health()["ranks"]} > {"b"}
            assert_correct_output(cluster)
    finally:
        cluster.stop()
        if agent is not None:
            agent.process.kill()
            agent.process.wait()


def test_interrupted_download_leaves_no_partial_file(tmp_path, mirror):
    mirror.pause_s = 60.0
    interrupted = from_hub(tmp_path, mirror)
    try:
        interrupted.wait_for(
            lambda: any(path.endswith("2-of-2.safetensors") for path in mirror.requests), START_TIMEOUT_S
        )
        interrupted.wait_for(lambda: list(tmp_path.rglob("*.incomplete")))
    finally:
        interrupted.stop()
    assert interrupted.process.returncode == 0 and list(tmp_path.rglob("*.incomplete"))
    mirror.pause_s = 0.0
    with from_hub(tmp_path, mirror):
        assert not list(tmp_path.rglob("*.incomplete"))
