"""Starts a standby front end."""

import asyncio
import contextlib
from dataclasses import dataclass

import httpx
import zmq.asyncio

from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.links.frontend import make_frontend_settings
from elastic_daemon.head.supervisor.start_policy import make_configure_request
from elastic_daemon.node.processes.launcher import ZygoteClient, ZygoteProcess
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.wire.codec import Decoder, encode
from elastic_daemon.wire.frontend_messages import FromFrontend, Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend, ModelInfo
from tests.contract.frontend.engine_client_harness import make_ready_response
from tests.contract.frontend.fake_engines import FakeEngine, input_address, output_address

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
