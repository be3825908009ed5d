"""The front end of a standby head without a GPU, forked from a real zygote. The test is its supervisor and its rank."""

import asyncio
import time

import pytest
from vllm.v1.engine import EngineCoreRequestType

from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.versions import V0_36
from elastic_daemon.wire.frontend_messages import FrontendStats
from tests.contract.frontend.standby import start_standby
from tests.contract.rank.installed import needs
from tests.support.hub_mirror import HubMirror

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm, needs(V0_36)]


@pytest.mark.parametrize("api_servers", [1, pytest.param(2, marks=pytest.mark.slow)])
async def test_clients_wait_in_the_backlog_until_the_first_membership(api_servers, socket_dir, record_property):
    async with start_standby(socket_dir, "--api-server-count", str(api_servers)) as standby:
        required = dict(standby.model_info.required_config)
        assert required.keys() >= {"--dtype", "--max-model-len"}
        assert not required.keys() & {"--max-num-seqs", "--max-num-batched-tokens", "--cudagraph-capture-sizes"}

        models = asyncio.create_task(standby.http.get("/v1/models"))  # needs no rank
        body = {"messages": [{"role": "user", "content": "one"}], "max_tokens": 2, "return_token_ids": True}
        chat = asyncio.create_task(standby.http.post("/v1/chat/completions", json=body))
        for _ in range(4):
            assert (await standby.receive(FrontendStats)).in_flight == 0
        assert not models.done()

        started = time.monotonic()
        standby.take_over(cache_config_info={"cache_dtype": "fp8_e4m3"})
        kind, request = await standby.engine.next()
        record_property("seconds_to_first_request", time.monotonic() - started)
        assert kind is EngineCoreRequestType.ADD
        await standby.engine.send_tokens(request.request_id, 40, 41, finished=True)
        assert (await chat).json()["choices"][0]["token_ids"] == [40, 41]
        assert (await models).status_code == 200


@pytest.mark.slow
async def test_head_needs_neither_the_weights_nor_the_gpu_that_flags_ask_for(socket_dir, tmp_path, monkeypatch):
    flags = ("--kda-prefill-backend", "flashkda", "--enable-mamba-cache-stochastic-rounding", "--max-num-seqs", "4096")
    with HubMirror() as hub:
        commit = hub.publish("acme/moe", BUNDLED_MODEL)
        for name, value in (hub.environment(tmp_path) | {"VLLM_LORA_ENABLE_DUAL_STREAM": "1"}).items():
            monkeypatch.setenv(name, value)
        async with start_standby(socket_dir, *flags, "--enable-lora", model="acme/moe") as standby:
            assert standby.model_info.commit == commit
    cached = {file.name for file in tmp_path.glob("hub/*/snapshots/*/*")}
    assert "tokenizer.json" in cached and "model.safetensors" not in cached
