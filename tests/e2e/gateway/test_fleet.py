"""Daemons that differ behind one gateway, and a rollout from one to another."""

import json
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import openai
import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.e2e.cluster import BUNDLED_COPY_FLAGS, PROMPTS, assert_same, expected_streams, log_records, run_streams
from tests.e2e.gateway.conftest import processes_of, signal_all, start_daemon
from tests.support.checkpoints import damage_tensor
from tests.support.gateway import Gateway
from tests.support.lora_adapters import write_adapter

pytestmark = pytest.mark.e2e

STORE = {"VLLM_ENABLE_RESPONSES_API_STORE": "1"}
ONE_RANK = "--data-parallel-size", "1"
TOKENS = 200


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    """The second daemon has an adapter and a shorter context."""
    directory = tmp_path_factory.mktemp("gw")
    lora = "--enable-lora", "--lora-modules", f"sql={write_adapter(directory / 'sql', 1)}", "--max-model-len", "400"
    with (
        start_daemon(directory, "a", *ONE_RANK, env=STORE) as a,
        start_daemon(directory, "b", *ONE_RANK, *lora, env=STORE | {"ELASTIC_RESTORE": "auto"}) as b,
        Gateway(directory, a.url, b.url, "--workers", "2") as gateway,
    ):
        yield a, b, gateway.wait_until_ready(2)


def connect(server):
    return openai.OpenAI(base_url=f"{server.url}/v1", api_key="-", max_retries=0, timeout=120)


def test_requests_go_to_the_daemon_that_can_serve_them(fleet):
    with connect(fleet[2]) as client:
        assert sorted(model.id for model in client.models.list()) == ["sql", "tiny-moe"]
        for n in range(12):
            messages = [{"role": "user", "content": f"add {n} + 1 ="}]
            assert client.chat.completions.create(model="sql", messages=messages, max_tokens=2).model == "sql"
            messages[0]["content"] += " 1" * 300
            assert client.chat.completions.create(model="tiny-moe", messages=messages, max_tokens=2).choices
        with pytest.raises(openai.NotFoundError):
            client.chat.completions.create(model="other", messages=messages)


def test_stored_responses_are_found_through_any_gateway(fleet, tmp_path):
    a, b, gateway = fleet
    with (
        Gateway(tmp_path, b.url, a.url) as other,
        connect(gateway) as first,
        connect(other.wait_until_ready(2)) as second,
    ):
        for n in range(10):
            stored = first.responses.create(model="tiny-moe", input=f"add 3 + {n}", max_output_tokens=2)
            assert second.responses.retrieve(stored.id).id == stored.id
            for client in (first, second):
                client.responses.create(
                    model="tiny-moe", input="and 9", previous_response_id=stored.id, max_output_tokens=2
                )
        with pytest.raises(openai.NotFoundError):
            second.responses.retrieve("resp_0")


def test_conversations_stay_on_their_daemon(fleet):
    gateway = fleet[2]

    def converse(number):
        messages, ids = [{"role": "user", "content": f"count {number} to 900 ="}], []
        with connect(gateway) as client:
            for _ in range(5):
                response = client.chat.completions.create(model="tiny-moe", messages=messages, max_tokens=8)
                messages += {"role": "assistant", "content": "ok"}, {"role": "user", "content": "go on"}
                ids.append(response.id)
        return ids

    with ThreadPoolExecutor(24) as threads:
        conversations = list(threads.map(converse, range(24)))
    gateway.wait_for(lambda: all(ids[-1] in gateway.log for ids in conversations))
    upstreams = {line["request_id"]: line.get("upstream") for line in log_records(gateway.log, "request")}
    homes = [{upstreams[one] for one in ids} for ids in conversations]
    assert all(len(home) == 1 for home in homes) and len(set().union(*homes)) == 2


def test_a_long_prompt_waits_for_the_only_daemon_with_room(fleet):
    a, _, gateway = fleet
    signal_all(a.find_processes("front end"), signal.SIGKILL)
    with connect(gateway) as client:
        assert client.completions.create(model="tiny-moe", prompt="1 " * 300, max_tokens=2).choices


def test_the_gateway_speaks_for_all_daemons(fleet):
    a, b, gateway = fleet
    gateway.wait_for(lambda: gateway.get("/health").json()["status"] == "ok")
    refused = httpx.post(f"{gateway.url}/scale_elastic_ep", json={"new_data_parallel_size": 1})
    assert refused.status_code == 400 and not gateway.count("requests_refused_total")
    drill = subprocess.run([sys.executable, "-m", "elastic_daemon.cli", "drill", "--url", gateway.url], timeout=60)
    assert drill.returncode == 2
    signal_all(frozen := processes_of(b), signal.SIGSTOP)
    try:
        assert [model["id"] for model in gateway.get("/v1/models").json()["data"]] == ["tiny-moe"]
        gateway.wait_for(lambda: (b.url, "unreachable") in states_in(gateway.get("/events").json()))
        gateway.wait_for(lambda: gateway.get("/health").status_code == 503)
        health = gateway.get("/health").json()
    finally:
        signal_all(frozen, signal.SIGCONT)
    assert "sql" in health["reason"] and health["gateway"]["shown"] == a.url
    assert states_in(health["gateway"]["daemons"]) == {(a.url, "ok"), (b.url, "unreachable")}
    gateway.wait_for(lambda: gateway.get("/health").json()["status"] == "ok")


def test_the_gateway_names_the_daemon_of_the_last_fault(fleet):
    _, b, gateway = fleet
    b.kill(0)
    gateway.wait_for(lambda: gateway.get("/health").json().get("last_fault"))
    health = gateway.wait_until_ready(2).get("/health").json()
    assert health["last_fault"]["daemon"] == b.url != health["gateway"]["shown"]


def test_a_subscription_to_the_only_daemon_gets_only_events_and_delays_no_stop(fleet, tmp_path):
    a = fleet[0]
    with Gateway(tmp_path, a.url) as gateway:
        for end in (lambda: signal_all(a.find_processes("front end"), signal.SIGKILL), gateway.process.terminate):
            url, headers = f"{gateway.wait_until_ready().url}/events", {"accept": "text/event-stream"}
            with httpx.stream("GET", url, headers=headers, timeout=60) as response:
                events = (json.loads(line[5:]) for line in response.iter_lines() if line.startswith("data:"))
                next(events)
                end()
                assert all("time" in event for event in events)
        assert gateway.process.wait(60) == 0
    fleet[2].wait_until_ready(2)


def states_in(rows):
    return {(row.get("url"), row.get("state")) for row in rows}


def test_a_stream_with_a_finished_choice_moves_to_a_daemon_with_another_fingerprint(fleet, tmp_path, socket_dir):
    file, new = tmp_path / "upstreams", fleet[0]
    with start_daemon(socket_dir, "old", *ONE_RANK, "--fingerprint-mode=custom", "--fingerprint-value=old") as old:
        file.write_text(f"{old.url}\n{new.url} weight=0")
        with Gateway(tmp_path, "--upstreams", str(file)) as gateway, connect(gateway.wait_until_ready(2)) as client:
            prompts, ends = ["add 5 + 2 =", "reverse aaaa ="], []
            for chunk in client.completions.create(
                model="tiny-moe", prompt=prompts, stop="7", max_tokens=600, stream=True, extra_body={"ignore_eos": True}
            ):
                if chunk.choices[0].finish_reason:
                    ends.append(chunk.system_fingerprint)
                    if len(ends) == 1:
                        signal_all(processes_of(old), signal.SIGKILL)
            assert ends == ["old", "old"] and gateway.count("requests_moved_total") == 1


@pytest.mark.parametrize("change", ["weights", "adapter"])
def test_a_rollout_loses_nothing(fleet, tmp_path, socket_dir, change):
    """Streams finish on their own weights. They move to a daemon that only has another adapter."""
    file, prompts, new = tmp_path / "upstreams", PROMPTS[:4], fleet[1]
    model = shutil.copytree(BUNDLED_MODEL, tmp_path / "model")
    if change == "weights":
        damage_tensor(model / "model.safetensors", "model.norm.weight")
    with start_daemon(socket_dir, "old", str(model), *BUNDLED_COPY_FLAGS, *ONE_RANK) as old:
        file.write_text(old.url)
        with Gateway(tmp_path, "--upstreams", str(file)) as gateway:

            def roll():
                file.write_text(f"{old.url} weight=0\n{new.url}\n")
                httpx.post(f"{gateway.url}/reload", json={}, timeout=60).raise_for_status()
                old.process.terminate()

            streams = run_streams(gateway.wait_until_ready(), prompts, TOKENS, roll, at_tokens=len(prompts))
            assert_same(streams, expected_streams(prompts, TOKENS))
            assert gateway.count("requests_moved_total") == len(prompts) * (change == "adapter")
            assert old.process.wait(60) == 0
