"""What clients of a further host do to the link that its ranks have to the first one, and what their tokens cost.

The hub and an agent's end of the link are real, each in its processes. In place of a daemon, a server sends each
stream small pieces at the pace of a large model, and another one answers at once what is said at the control socket.
Bar: under this load such an answer takes at most three times as long as with clients that go past the link.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import multiprocessing
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import uvloop
from tenacity import Retrying, retry, retry_if_exception_type, retry_if_not_result, stop_after_delay, wait_fixed

from bench.lib import cli
from bench.lib.cli import positive_int, write_json
from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.cli.process_setup import raise_file_limit
from elastic_daemon.multinode.client_proxy import ClientPorts
from elastic_daemon.multinode.hub import HubProcess, NodeListener
from elastic_daemon.multinode.rank_proxy import HeadAddress, RankProxy, connect_to_head
from elastic_daemon.multinode.tls import KEYGEN_COMMAND, load_client_context, load_server_context
from elastic_daemon.process.runtime_dir import RuntimeDir
from watchdog.system.linux import die_with_parent

MAX_LATENCY_RATIO = 3.0
TOKEN_PAYLOAD = b"x" * 250
"""About what a client gets for one."""
PING_INTERVAL_S = 0.02
CONNECT_BATCH_SIZE, CONNECT_TIMEOUT_S = 64, 60.0
"""Streams that are opened at a time, and the time for all of them."""
LOOPBACK = "127.0.0.1"


def make_parser() -> argparse.ArgumentParser:
    parser = cli.make_base_parser("links", __doc__)
    parser.add_argument("--streams", type=positive_int, default=512, metavar="N", help="at once (default 512)")
    parser.add_argument("--rate", type=positive_int, default=20, metavar="N", help="tokens/s of each (default 20)")
    parser.add_argument("--seconds", type=float, default=10.0, metavar="S", help="of each load (default 10)")
    return parser


def main(arguments: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(arguments)
    raise_file_limit()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as running:
        first, further = Path(folder, "first"), Path(folder, "further")
        first.mkdir()
        subprocess.run(KEYGEN_COMMAND, shell=True, check=True, cwd=folder, capture_output=True)
        key = Path(folder, "hosts.pem")
        key.chmod(0o600)
        public, door, port = socket.create_server(("", 0), backlog=options.streams), _listener(), _free_port()
        all_begun = multiprocessing.RawValue("b")
        running.enter_context(_run_in_process(lambda: uvloop.run(_send_tokens(public, options.rate, all_begun))))
        echo = socket.create_server(str(first / "control.sock"), family=socket.AF_UNIX)
        running.enter_context(_run_in_process(partial(_run_echo_server, echo)))
        hub = HubProcess(NodeListener(door, load_server_context(key), "lo"), public.getsockname())
        hub.start(first)
        running.callback(hub.kill)
        agent = running.enter_context(
            _run_in_process(partial(_run_agent, further, HeadAddress(*door.getsockname()), key, port))
        )
        ports = {"past the link": public.getsockname()[1], "through the link": port}
        _wait_for_port(port)
        measure = partial(_measure, further / "control.sock", (hub.pid, agent), options.streams, options.seconds)
        found = {way: measure(all_begun, at) for way, at in ports.items()}
    for way, one in found.items():
        waits = f"control: p50 {one['p50_ms']:.1f} ms, p99 {one['p99_ms']:.1f} ms"
        costs = "first host {:.0f}, further one {:.0f}".format(*one["us_a_token"])
        print(f"{way:17} {one['tokens_per_s']:6.0f} tokens/s; {waits}; µs of processor for a token: {costs}")
    past, through = found.values()
    print(
        f"p99 through the link: {through['p99_ms'] / past['p99_ms']:.1f} times that past it (bar {MAX_LATENCY_RATIO:g})"
    )
    write_json(options.json, found)
    return 0


def _listener() -> socket.socket:
    return socket.create_server((LOOPBACK, 0), backlog=4096)


def _free_port() -> int:
    with _listener() as free:
        return int(free.getsockname()[1])


@contextlib.contextmanager
def _run_in_process(body: Callable[[], None]) -> Iterator[int]:
    parent = psutil.Process().pid

    def run() -> None:
        die_with_parent(parent)
        body()

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    assert process.pid is not None
    try:
        yield process.pid
    finally:
        process.kill()
        process.join()


async def _send_tokens(public: socket.socket, rate: int, all_started: Any) -> None:
    """One to each stream at once, and further ones while `all_started` is set."""
    streams: set[asyncio.Transport] = set()

    class Stream(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            self.transport = transport
            streams.add(transport)
            transport.write(TOKEN_PAYLOAD)

        def connection_lost(self, _: Exception | None) -> None:
            streams.discard(self.transport)

    await asyncio.get_running_loop().create_server(Stream, sock=public, backlog=4096)
    while True:
        began = time.monotonic()
        for stream in streams if all_started.value else ():
            if not stream.is_closing():
                stream.write(TOKEN_PAYLOAD)
        await asyncio.sleep(max(0.0, began + 1 / rate - time.monotonic()))


def _run_echo_server(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as caller:
            while said := caller.recv(64):
                caller.sendall(said)


def _run_agent(home: Path, head_node: HeadAddress, key: Path, port: int) -> None:
    """What an agent has of the link."""
    context, runtime = load_client_context(key), RuntimeDir(home)
    runtime.initialize()
    gates = RankProxy(head_node, context, lambda _pid: None)
    clients = ClientPorts(
        (bind_listener(LOOPBACK, port, listen=False),), partial(connect_to_head, head_node, context, "clients")
    )

    async def serve() -> None:
        await gates.open(runtime)
        await clients.open()
        await asyncio.Event().wait()

    asyncio.run(serve())


@retry(retry=retry_if_exception_type(ConnectionRefusedError), stop=stop_after_delay(30), wait=wait_fixed(0.05))
def _wait_for_port(port: int) -> None:
    socket.create_connection((LOOPBACK, port)).close()


async def _receive_tokens(port: int, streams: int, all_started: Any, received: Any) -> None:
    begun: asyncio.Queue[None] = asyncio.Queue()

    class Stream(asyncio.Protocol):
        is_new = True

        def data_received(self, data: bytes) -> None:
            received.value += len(data)
            if self.is_new:
                self.is_new = False
                begun.put_nowait(None)

    for opened in range(streams):
        await asyncio.get_running_loop().create_connection(Stream, LOOPBACK, port)
        if opened >= CONNECT_BATCH_SIZE:
            await begun.get()
    for _ in range(min(CONNECT_BATCH_SIZE, streams)):
        await begun.get()
    all_started.value = True
    await asyncio.Event().wait()


def _measure(
    control: Path, endpoint_pids: Sequence[int], streams: int, seconds: float, all_started: Any, port: int
) -> dict[str, Any]:
    """`ends`: the first process of each end of the link."""
    all_started.value, received = False, multiprocessing.RawValue("q")
    with _run_in_process(lambda: uvloop.run(_receive_tokens(port, streams, all_started, received))):
        Retrying(retry=retry_if_not_result(bool), stop=stop_after_delay(CONNECT_TIMEOUT_S), wait=wait_fixed(0.05))(
            lambda: all_started.value
        )
        spent, before, began = [_cpu_time_s(pid) for pid in endpoint_pids], received.value, time.monotonic()
        waits = list(_ping_latencies_s(control, began + seconds))
        tokens, took_s = max(1, (received.value - before) / len(TOKEN_PAYLOAD)), time.monotonic() - began
        spent = [_cpu_time_s(pid) - earlier for pid, earlier in zip(endpoint_pids, spent, strict=True)]
    p50, p99 = (1e3 * float(wait) for wait in np.percentile(waits, (50, 99)))
    costs = [1e6 * one / tokens for one in spent]
    return {"tokens_per_s": tokens / took_s, "p50_ms": p50, "p99_ms": p99, "us_a_token": costs}


def _ping_latencies_s(control: Path, until: float) -> Iterator[float]:
    with socket.socket(socket.AF_UNIX) as line:
        line.connect(str(control))
        line.sendall(b"?")
        line.recv(1)  # the connection to the first host is there
        while True:
            asked = time.monotonic()
            line.sendall(b"?")
            if not line.recv(1):
                raise ConnectionError("the link has broken")
            yield time.monotonic() - asked
            if time.monotonic() > until:
                return
            time.sleep(PING_INTERVAL_S)


def _cpu_time_s(pid: int) -> float:
    """With all its descendants."""
    first = psutil.Process(pid)
    return sum(sum(one.cpu_times()[:2]) for one in (first, *first.children(recursive=True)))


if __name__ == "__main__":
    sys.exit(main())
