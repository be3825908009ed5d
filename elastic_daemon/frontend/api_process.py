"""A process that speaks with clients, beside the front end's own one: see `api_processes.py`."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import socket
from typing import assert_never

import structlog
import uvloop

from elastic_daemon.frontend.admission import Waiting
from elastic_daemon.frontend.api_messages import (
    TO_API,
    AskMetrics,
    Fail,
    Failed,
    FromApi,
    Kind,
    Metrics,
    Ready,
    Seen,
    Stop,
    SupervisorGone,
    Sync,
    Synced,
    TellMetrics,
    ToApi,
    read,
    word,
)
from elastic_daemon.frontend.api_server import ApiServer, save_time
from elastic_daemon.frontend.api_zygote import Ends
from elastic_daemon.frontend.load_header import Load
from elastic_daemon.frontend.remote_client import RemoteClient
from elastic_daemon.host.stacks import show_stacks
from elastic_daemon.tasks import Tasks
from elastic_daemon.telemetry.families import Family, Names, text_of
from elastic_daemon.telemetry.logs import configure_logging
from elastic_daemon.vllm_compat.configure import Deployment
from elastic_daemon.wire.codec import MAX_LINE_BYTES
from elastic_daemon.wire.frontend_messages import FrontendSettings, Membership
from elastic_daemon.wire.zygote_messages import ForkFrontend
from watchdog.threads import get_by_without_threads

log = structlog.get_logger(__name__)

SEEN_S = 0.5


class ApiProcess:
    def __init__(self, deployment: Deployment, order: ForkFrontend, ends: Ends, waiting: Waiting) -> None:
        self._deployment, self._order, self._ends, self._waiting = deployment, order, ends, waiting
        self._taken = 0
        self._questions = itertools.count(1)
        self._answers: dict[int, asyncio.Future[tuple[Family, ...]]] = {}
        self._tasks = Tasks(lambda _: None)
        self._names_said, self._names_heard = Names(), Names()
        self._client: RemoteClient
        self._api: ApiServer
        self._writer: asyncio.StreamWriter

    async def run(self) -> None:
        get_by_without_threads()
        loop, order = asyncio.get_running_loop(), self._order
        loop.add_signal_handler(signal.SIGTERM, lambda: None)  # the front end says when to stop
        reader, self._writer = await asyncio.open_connection(sock=self._ends.words, limit=MAX_LINE_BYTES)
        self._client = RemoteClient(
            self._deployment.config, order.settings.hold_timeout_s, self._waiting, self._writer.write
        )
        api = self._api = ApiServer(self._deployment, order, self._client, self._all_metrics)
        await api.prepare()
        async with asyncio.TaskGroup() as tasks:
            serving = tasks.create_task(api.serve(()))
            while not api.started and not serving.done():
                await asyncio.sleep(0.01)
            others = tasks.create_task(self._follow(reader)), tasks.create_task(self._report())
            self._ends.connections.setblocking(False)
            loop.add_reader(self._ends.connections.fileno(), self._take_connections)
            save_time()
            self._say(Ready(os.getpid()))
            await serving
            for other in others:
                other.cancel()
        self._say_seen()
        with contextlib.suppress(ConnectionError):
            await self._writer.drain()
        self._writer.close()
        await api.aclose()

    def _say(self, message: FromApi) -> None:
        self._writer.write(word(message))

    def _take_connections(self) -> None:
        while True:
            try:
                said, found, _, _ = socket.recv_fds(self._ends.connections, 1, 1, socket.MSG_CMSG_CLOEXEC)
            except BlockingIOError:
                return
            if not said:  # the front end has died
                asyncio.get_running_loop().remove_reader(self._ends.connections.fileno())
                return
            self._taken += 1
            for descriptor in found:
                connection = socket.socket(fileno=descriptor)
                connection.setblocking(False)
                self._tasks.spawn(self._api.take(connection))

    async def _follow(self, reader: asyncio.StreamReader) -> None:
        while True:
            try:
                kind, frames = await read(reader)
            except (asyncio.IncompleteReadError, ConnectionError):
                os._exit(1)  # the front end has died. An exception would have uvicorn fill the log with tracebacks
            if kind is Kind.OUTPUTS:
                self._client.take(frames)
            elif (message := TO_API.decode(frames[0])) is not None:
                await self._obey(message)

    async def _obey(self, message: ToApi) -> None:
        match message:
            case Membership():
                self._client.follow(message)
                await self._api.follow(message)
            case FrontendSettings():
                await self._api.adopt(message)
            case Sync(question):
                self._say(Synced(question))
            case Fail(question, requests, reason):
                failed = await self._api.fail(requests, reason)
                if question:
                    self._say(Failed(question, failed))
            case TellMetrics(question):
                self._say(Metrics(question, self._names_said.left_out(self._api.exposition.read())))
            case Metrics(question, families):
                whole = self._names_heard.filled_in(families)
                if (asked := self._answers.pop(question, None)) is not None and not asked.done():
                    asked.set_result(whole)
            case Load():
                self._client.told_load = message
            case SupervisorGone():
                self._api.supervisor_gone()
            case Stop(within_s):
                self._take_connections()
                self._api.stop(within_s)
            case _:
                assert_never(message)

    async def _all_metrics(self) -> str:
        question = next(self._questions)
        answer = self._answers[question] = asyncio.get_running_loop().create_future()
        self._say(AskMetrics(question))
        return await asyncio.to_thread(text_of, await answer)  # thousands of lines, and streams go on

    def _say_seen(self) -> None:
        waits, held = self._api.waits, self._client.service.waiting
        self._say(Seen(self._api.connections, self._taken, held, waits.refused, waits.refusing))

    async def _report(self) -> None:
        while True:
            self._say_seen()
            await asyncio.sleep(SEEN_S)


def run_api_process(deployment: Deployment, order: ForkFrontend, ends: Ends, waiting: Waiting) -> None:
    """Speak with clients until the front end says stop. Called in a fresh fork of the zygote."""
    configure_logging(order.settings.log_level)
    show_stacks()
    uvloop.run(ApiProcess(deployment, order, ends, waiting).run())
