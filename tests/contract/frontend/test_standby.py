"""The front end of a standby head without a GPU, forked from a real zygote. The test is its supervisor and its rank."""

from __future__ import annotations

import asyncio
import contextlib
import time
from dataclasses import dataclass

import httpx
import pytest
import zmq.asyncio
from vllm.v1.engine import EngineCoreRequestType

from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.frontend_link import make_frontend_settings
from elastic_daemon.head.supervisor.start_policy import make_configure_request
from elastic_daemon.node.processes.launcher import ZygoteClient, ZygoteProcess
from elastic_daemon.settings.schema import BUNDLED_MODEL, Device, Settings
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.frontend_messages import FromFrontend, FrontendStats, Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend, ModelInfo
from tests.contract.frontend.fake_engines import FakeEngine, input_address, output_address
from tests.contract.frontend.test_engine_client import make_ready_response
from tests.support.hub_mirror import HubMirror

pytestmark = pytest.mark.contract

INCARNATION = 7
START_TIMEOUT_S = 180


@dataclass
class Standby:
    model_info: ModelInfo
    http: httpx.AsyncClient
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    engine: FakeEngine

    async def receive(self, kind):
        while not isinstance(message := Decoder(FromFrontend).decode(await self.reader.readline()), kind):
            pass
        return message

    def take_over(self, **ready):
        response = make_ready_response(None, max_model_len=1024, max_num_seqs=8, max_num_batched_tokens=64, **ready)
        self.writer.write(encode(Membership(1, True, True, "", {INCARNATION: 0}, {INCARNATION: response})))


@contextlib.asynccontextmanager
async def start_standby(directory, *flags, model=None):
    settings = Settings(model=model, device=Device.CUDA, data_parallel_size=2, experimental=True, engine_flags=flags)
    connections, context = asyncio.Queue(), zmq.asyncio.Context()
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(context.destroy, linger=0)
        listener = stack.enter_context(bind_listener("127.0.0.1", 0))
        process = ZygoteProcess([listener], gpuless=True)
        stack.callback(process.kill)
        control = directory / "control.sock"
        server = await asyncio.start_unix_server(lambda *streams: connections.put_nowait(streams), control)
        stack.callback(server.close)
        async with asyncio.timeout(START_TIMEOUT_S):
            zygote = ZygoteClient(process.handle)
            await zygote.connect(lambda: None)
            stack.callback(zygote.stop)
            model_info = await zygote.call(make_configure_request(settings), ModelInfo)
            request = ForkFrontend(
                control_socket=str(control),
                http_socket=str(directory / "http.sock"),
                listen_fds=(listener.fileno(),),
                settings=make_frontend_settings(settings),
                tls=None,
                input_address=input_address(directory),
                output_address=output_address(directory),
            )
            stack.callback((await zygote.fork(request, lambda _: None)).close)
            reader, writer = await connections.get()
            stack.callback(writer.close)
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            http = await stack.enter_async_context(httpx.AsyncClient(base_url=url, timeout=30))
            engine = FakeEngine(context, directory, INCARNATION)
            standby = Standby(model_info, http, reader, writer, engine)
            await standby.receive(p.FrontendReady)
            yield standby


@pytest.mark.parametrize("api_servers", [1, pytest.param(2, marks=pytest.mark.slow)])
async def test_clients_wait_in_the_backlog_until_the_first_membership(api_servers, socket_dir, record_property):
    async with start_standby(socket_dir, "--api-server-count", str(api_servers)) as standby:
        required = dict(standby.model_info.required_config)
        assert required.keys() >= {"--dtype", "--max-model-len", "VLLM_USE_V2_MODEL_RUNNER"}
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
