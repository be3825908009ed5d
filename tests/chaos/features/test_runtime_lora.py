"""Adapters that are loaded and unloaded while serving, through faults."""

import contextlib
import json
import os
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from types import SimpleNamespace

import httpx
import pytest

from bench.lib.gateway import write_key
from elastic_daemon.controller.adapters import DELETED_AFTER_S
from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.chaos.multinode.test_head_failover import Deployment, signal_all
from tests.e2e.agent import Agent
from tests.e2e.cluster import PROMPTS, START_TIMEOUT_S, Cluster, run_streams
from tests.e2e.service_manager import wait_until
from tests.support.gateway import KEY, Gateway
from tests.support.lora_adapters import merge_adapter, write_adapter

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

TOKENS = 100
ASKED = [f"{'1 2 3 4 ' * 20}{prompt}" for prompt in PROMPTS[:3]]
"""Long enough to fill blocks of the prefix cache."""
ENV = {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "True", "ELASTIC_RESTORE": "auto"}
LORA = "--enable-lora", "--max-loras", "2"
ADMIN = {"Authorization": "Bearer admin-key-of-this-test"}


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    """Two adapters, with the tokens that transformers generates once each is merged into the model."""
    import torch
    from transformers import AutoModelForCausalLM, AutoTokenizer

    def make(seed):
        root = tmp_path_factory.mktemp("adapter")
        merged = merge_adapter(path := write_adapter(root / "adapter", seed), root / "merged")
        model = AutoModelForCausalLM.from_pretrained(merged, dtype=torch.float32, use_kernels=False)
        tokens = []
        for ids in AutoTokenizer.from_pretrained(merged)(ASKED).input_ids:
            for _ in range(TOKENS):
                with torch.no_grad():
                    logits, best = model(torch.tensor([ids])).logits[0, -1].topk(2)
                assert logits[0] - logits[1] > 1e-3, "a near-tie could flip without any bug"
                ids.append(int(best[0]))
            tokens.append(ids[-TOKENS:])
        return SimpleNamespace(path=path, tokens=tokens)

    first, second = make(1), make(5)
    assert all(a[-10:] != b[-10:] for a, b in zip(first.tokens, second.tokens, strict=True))
    return first, second


def change(server, action, name, **fields):
    body = {"lora_name": name, **fields}
    return httpx.post(f"{server.url}/v1/{action}_lora_adapter", json=body, headers=ADMIN, timeout=90)


def load(server, name, version, directory):
    """Load from the same path each time, and delete the files afterwards, as training loops do."""
    shutil.copytree(version.path, path := directory / "latest")
    response = change(server, "load", name, lora_path=str(path), load_inplace=True)
    shutil.rmtree(path)
    assert response.status_code == 200, response.text


def list_adapters(server):
    return [model["id"] for model in httpx.get(f"{server.url}/v1/models").json()["data"] if model["parent"]]


def assert_serves(server, name, version, **disturbance):
    streams = run_streams(server, 2 * ASKED, TOKENS, model=name, **disturbance)
    assert [seen.error or seen.token_ids for seen in streams] == 2 * version.tokens


def kill(cluster, title):
    os.kill(cluster.find_processes(title)[0], signal.SIGKILL)


@pytest.mark.newer_vllm
def test_requests_keep_their_version_through_a_replacement_an_unload_and_a_kill(versions, tmp_path):
    first, second = versions
    flags = "--data-parallel-size", "2", *LORA, "--lora-modules", f"initial={first.path}"
    with Cluster(tmp_path / "run", *flags, env=ENV) as cluster:
        load(cluster, "sql", first, tmp_path)
        assert list_adapters(cluster) == ["initial", "sql"]

        def replace_and_kill():
            load(cluster, "sql", second, tmp_path)
            assert change(cluster, "unload", "initial").status_code == 200
            cluster.kill(1)
            assert_serves(cluster, "sql", second)  # in the same batches, and with the same prompts

        assert_serves(cluster, "sql", first, during=replace_and_kill, at_tokens=12)
        assert cluster.last_shrink()["requests"]["replayed"] > 0
        assert list_adapters(cluster) == ["sql"]
        assert run_streams(cluster, ASKED[:1], 1, model="initial")[0].error.startswith("404")
        cluster.wait_until_ok(START_TIMEOUT_S)
        assert_serves(cluster, "sql", second, rank=1)
        assert httpx.get(f"{cluster.url}/metrics").text.count("vllm:lora_requests_info{") == 1
    assert not (tmp_path / "run" / "adapters").exists()


def test_changes_outlast_restarts_and_are_withheld_where_they_no_longer_fit(versions, tmp_path):
    def start(*flags):
        shutil.rmtree(tmp_path / "run", ignore_errors=True)  # as a reboot does
        modules = "--lora-modules", f"sql={first.path}", f"gone={first.path}"
        return Cluster(tmp_path / "run", "--data-parallel-size", "1", *LORA, *modules, *state, *flags, env=ENV)

    (first, second), state = versions, ("--state-dir", str(tmp_path / "state"))
    with start() as cluster:
        load(cluster, "sql", second, tmp_path)
        load(cluster, "wide", SimpleNamespace(path=write_adapter(tmp_path / "wide", 1, rank=16)), tmp_path)
        assert change(cluster, "unload", "gone").status_code == 200
    with start("--max-lora-rank", "8") as cluster:
        assert list_adapters(cluster) == ["sql"] and "wide" in cluster.health()["reason"]
        assert run_streams(cluster, ASKED[:1], TOKENS, model="sql")[0].token_ids == second.tokens[0]
    with start() as cluster:
        assert list_adapters(cluster) == ["sql", "wide"] and not cluster.health()["reason"]


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    directory = tmp_path_factory.mktemp("lora")
    admin_key = write_key(directory / "admin.key", ADMIN["Authorization"].removeprefix("Bearer "))
    keys = "--gateway-key", str(write_key(directory / "daemon.key", KEY)), "--admin-key-file", str(admin_key)
    flags = "--data-parallel-size", "2", "--api-server-count", "2", *LORA, *keys
    with Cluster(directory / "run", *flags, env=ENV) as cluster, Gateway(directory, cluster.url) as gateway:
        yield cluster, gateway.wait_until_ready(1)


@pytest.fixture
def cluster(shared):
    return shared[0].reset()


def edit_tensors(edit):
    def damage(path):
        from safetensors.torch import load_file, save_file

        tensors = load_file(file := path / "adapter_model.safetensors")
        name = next(name for name in tensors if "lora_B" in name)
        save_file(tensors | {name: edit(tensors[name]).contiguous()}, file)

    return damage


def add_lm_head(path, edit=lambda weight: weight.flip(0)):
    from safetensors.torch import load_file, save_file

    weights, file = load_file(BUNDLED_MODEL / "model.safetensors"), path / "adapter_model.safetensors"
    weight = edit(weights.get("lm_head.weight", weights["model.embed_tokens.weight"]))
    save_file(load_file(file) | {"base_model.model.lm_head.base_layer.weight": weight}, file)


def edit_config(**fields):
    def damage(path):
        file = path / "adapter_config.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | fields))

    return damage


def rewrite(**options):
    return lambda path: shutil.rmtree(path) or write_adapter(path, 1, **options)


BROKEN = {
    "no such directory": shutil.rmtree,
    "cannot be read": lambda path: os.truncate(path / "adapter_model.safetensors", 5000),
    "adapter_config.json": lambda path: (path / "adapter_config.json").write_text("[1"),
    "nan": edit_tensors(lambda weight: weight * float("nan")),
    "another model": edit_tensors(lambda weight: weight[:-1]),
    "common rank": edit_tensors(lambda weight: weight[:, :-1]),
    "not a matrix": edit_tensors(lambda weight: weight[0]),
    "lora_alpha": edit_config(lora_alpha=float("inf")),
    "scales it for rank": edit_config(r=1),
    "alpha_pattern": edit_config(alpha_pattern={"q_proj": float("nan")}),
    "$.r": edit_config(r="8"),
    "lm_head.base_layer": add_lm_head,
    "scaled by": edit_config(lora_alpha=1e38),
    "DoRA": edit_config(use_dora=True),
    "--max-lora-rank": rewrite(rank=64),
    "experts": rewrite(modules=("down_proj",)),
}


def test_broken_adapters_are_refused_and_harm_nobody(cluster, versions, tmp_path):
    def load_broken():
        for number, (cause, damage) in enumerate(BROKEN.items()):
            damage(path := shutil.copytree(versions[1].path, tmp_path / str(number)))
            response = change(cluster, "load", "sql", lora_path=str(path), load_inplace=True)
            assert (response.status_code, cause in response.json()["error"]["message"]) == (400, True), response.text

    load(cluster, "sql", versions[0], tmp_path)
    assert_serves(cluster, "sql", versions[0], during=load_broken)
    add_lm_head(with_head := shutil.copytree(versions[1].path, tmp_path / "head"), lambda weight: weight.bfloat16())
    assert change(cluster, "load", "head", lora_path=str(with_head)).status_code == 200
    assert "URL" in change(cluster, "load", "remote", lora_path="s3://bucket/adapter").text
    good = str(versions[1].path)
    assert change(cluster, "load", "sql", lora_path=good).status_code == 400
    assert change(cluster, "load", "tiny-moe", lora_path=good).status_code == 400
    assert change(cluster, "load", "", lora_path=good).status_code == 400
    assert change(cluster, "unload", "other").status_code == 404
    assert httpx.post(f"{cluster.url}/v1/unload_lora_adapter", json={"lora_name": "sql"}).status_code == 401
    assert_serves(cluster, "sql", versions[0])
    assert not cluster.events("rank_excluded")


@pytest.mark.parametrize("victim", ["front end", "supervisor", "API server 0", "runtime directory"])
def test_stream_behind_a_gateway_keeps_its_unloaded_adapter(victim, shared, cluster, versions, tmp_path):
    def unload_and_kill():
        assert change(gateway, "unload", victim).status_code == 200
        if victim == "runtime directory":
            rank = cluster.pid(0)
            shutil.rmtree(cluster.runtime_dir.rename(tmp_path / "deleted"))
            os.kill(rank, signal.SIGKILL)
        else:
            kill(cluster, victim)

    gateway = shared[1]
    load(gateway, "kept", versions[1], tmp_path)
    load(gateway, victim, versions[0], tmp_path)
    assert_serves(gateway, victim, versions[0], during=unload_and_kill, at_tokens=12)
    cluster.wait_until_ok()
    assert_serves(gateway, "kept", versions[1], rank=0)
    assert victim not in list_adapters(gateway)


def test_whole_response_behind_a_gateway_keeps_its_unloaded_adapter(shared, cluster, versions, tmp_path):
    load(cluster, "sql", versions[0], tmp_path)
    body = {"model": "sql", "prompt": ASKED[0], "max_tokens": 300, "temperature": 0, "ignore_eos": True}
    with ThreadPoolExecutor() as pool:
        url = f"{shared[1].url}/v1/completions"
        response = pool.submit(httpx.post, url, json=body | {"return_token_ids": True}, timeout=120)
        cluster.wait_for(lambda: cluster.health()["in_flight"])
        assert change(cluster, "unload", "sql").status_code == 200
        assert not response.done()
        kill(cluster, "front end")
    assert response.result().json()["choices"][0]["token_ids"][:TOKENS] == versions[0].tokens[0]


def test_hung_loads_block_no_other_and_end_with_their_clients(cluster, versions, tmp_path):
    os.mkfifo(tmp_path / "adapter_config.json")
    body = {"lora_name": "hung", "lora_path": str(tmp_path)}
    with contextlib.ExitStack() as clients:
        for _ in range(5):
            client = clients.enter_context(contextlib.closing(HTTPConnection(cluster.url.removeprefix("http://"))))
            client.request(
                "POST", "/v1/load_lora_adapter", json.dumps(body), ADMIN | {"Content-Type": "application/json"}
            )
        cluster.wait_for(lambda: len(cluster.find_processes("adapter reader")) == 5)
        load(cluster, "sql", versions[0], tmp_path)
    cluster.wait_for(lambda: not cluster.find_processes("adapter reader"))


def test_a_deleted_copy_returns_from_the_state_directory_or_is_reported(cluster, versions, tmp_path):
    load(cluster, "sql", versions[0], tmp_path)
    (copy := cluster.runtime_dir / "adapters" / cluster.events("adapter_loaded")[-1]["digest"]).unlink()
    cluster.wait_for(copy.exists)
    next(cluster.runtime_dir.glob(f"state/*/{copy.name}.*")).write_bytes(b"damaged")
    copy.unlink()
    cluster.wait_for(lambda: "sql" not in list_adapters(cluster) and "sql" in cluster.health()["reason"])
    assert "sql" in [event["adapter"] for event in cluster.events("adapter_lost")]
    load(cluster, "sql", versions[0], tmp_path)
    assert_serves(cluster, "sql", versions[0])


def test_unused_versions_are_deleted(cluster, versions, tmp_path):
    load(cluster, "sql", versions[0], tmp_path)
    for name in list_adapters(cluster):
        assert change(cluster, "unload", name).status_code == 200
    cluster.wait_for(lambda: not os.listdir(cluster.runtime_dir / "adapters"), 3 * DELETED_AFTER_S)
    assert [file.name for file in cluster.runtime_dir.glob("state/adapters-*/*")] == ["catalog.json"]


def test_two_daemons_keep_what_a_gateway_needs_and_a_crashed_one_keeps_its_adapters(versions, tmp_path):
    admin_key = write_key(tmp_path / "admin.key", ADMIN["Authorization"].removeprefix("Bearer "))
    keys = "--gateway-key", str(write_key(tmp_path / "daemon.key", KEY)), "--admin-key-file", str(admin_key)
    flags = "--data-parallel-size", "1", *LORA, *keys
    with (
        Cluster(tmp_path / "a", *flags, env=ENV) as a,
        Cluster(tmp_path / "b", *flags, env=ENV) as b,
        Gateway(tmp_path, a.url, b.url) as gateway,
    ):
        assert change(gateway.wait_until_ready(2), "load", "sql", lora_path=str(versions[0].path)).status_code == 400
        load(a, "sql", versions[0], tmp_path)
        load(b, "sql", versions[0], tmp_path)
        load(b, "only-b", versions[1], tmp_path)
        assert_serves(gateway, "only-b", versions[1])
        assert change(b, "unload", "sql").status_code == 200
        assert change(b, "unload", "only-b").status_code == 200
        while len(os.listdir(b.runtime_dir / "adapters")) > 1:  # until the version that nobody needs is gone
            assert_serves(gateway, "sql", versions[0])
        assert_serves(gateway, "sql", versions[0], during=lambda: signal_all(a, signal.SIGKILL), at_tokens=12)
        a.process.wait(20)
    with Cluster(tmp_path / "a", *flags, env=ENV) as a, Cluster(tmp_path / "b", *flags, env=ENV) as b:
        assert (list_adapters(a), list_adapters(b)) == (["sql"], [])
        assert_serves(a, "sql", versions[0])


def test_adapters_outlive_the_head_and_reach_a_new_node(versions, socket_dir):
    with Deployment(socket_dir) as deployment:
        port, client_port = next(deployment.free_ports), next(deployment.free_ports)
        deployment.start_agents(head := f"127.0.0.1:{port}", client_port=client_port)
        admin_key = write_key(socket_dir / "admin.key", ADMIN["Authorization"].removeprefix("Bearer "))
        flags = *LORA, "--host", "0.0.0.0", "--admin-key-file", str(admin_key)
        first = deployment.start_head("a", port, *flags, env=ENV).__enter__()
        wait_until(lambda: "clients_admitted" in deployment.agents[0].log.read_text(), 60, "the worker serves clients")
        worker, heads = SimpleNamespace(url=f"http://127.0.0.1:{client_port}"), []
        load(first, "sql", versions[0], socket_dir)

        def replace_adapter_and_head():
            load(first, "sql", versions[1], socket_dir)
            signal_all(first, signal.SIGKILL)
            first.process.wait(20)
            heads.append(deployment.start_head("b", port, *flags, env=ENV))

        assert_serves(worker, "sql", versions[0], during=replace_adapter_and_head, at_tokens=12)
        assert_serves(worker, "sql", versions[1])

        deployment.agents[1].process.kill()
        new = Agent(socket_dir, deployment.key, "z", head, None, "agent", head, "--name", "z", "--ranks", "2")
        deployment.callback(new.process.kill)
        heads[0].wait_for(lambda: heads[0].events("host_lost"))
        ranks = heads[0].wait_until_ok(START_TIMEOUT_S)["ranks"]
        assert_serves(worker, "sql", versions[1], rank=next(row["rank"] for row in ranks if row["host"] == "z"))
        deployment.assert_no_agent_errors()
