"""Measure how clients that connect through a worker node affect its control connection, and the CPU cost per token.

The hub and the agent's proxies are real. In place of a daemon, one server streams small chunks at the rate of a large
model, and another echoes messages on the control socket. The target: with clients on the link between the nodes, the
echo takes at most three times as long as with clients that bypass it.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import multiprocessing
import os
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
import uvloop
from tenacity import Retrying, retry, retry_if_exception_type, retry_if_not_result, stop_after_delay, wait_fixed

from bench.lib.cli import add_count, add_float, make_base_parser, write_json
from bench.lib.ports import find_free_ports
from bench.lib.process_stats import cpu_times_by_title
from elastic_daemon.api.listeners import bind_listener
from elastic_daemon.cli.process_setup import raise_file_limit
from elastic_daemon.cluster.client_proxy import ClientPorts
from elastic_daemon.cluster.hub import HubProcess, NodeListener, write_head_file
from elastic_daemon.cluster.rank_proxy import HeadAddress, RankProxy, connect_to_head
from elastic_daemon.cluster.tls import KEYGEN_COMMAND, load_client_context, load_server_context
from elastic_daemon.controller.nodes.head_failover import HeadInfo
from elastic_daemon.node.runtime.directory import RuntimeDir
from watchdog.system.linux import die_with_parent

HEAD = HeadInfo("bench")
MAX_LATENCY_RATIO = 3.0
TOKEN_PAYLOAD = b"x" * 250  # about the size of a streamed chunk with one token
PING_INTERVAL_S = 0.02
CONNECT_BATCH_SIZE, CONNECT_TIMEOUT_S = 64, 60.0
"""The number of streams that may be connecting at once, and the timeout for all of them."""
LOOPBACK = "127.0.0.1"


def make_parser() -> argparse.ArgumentParser:
    parser = make_base_parser("links", __doc__)
    add_count(parser, "--streams", 512, "concurrent streams")
    add_count(parser, "--rate", 20, "tokens/s per stream")
    add_float(parser, "--seconds", 10.0, "duration of each measurement")
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    args = make_parser().parse_args(argv)
    raise_file_limit()
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        head_dir, worker_dir, key = Path(directory, "head"), Path(directory, "worker"), Path(directory, "hosts.pem")
        (head_dir / "scratch").mkdir(parents=True)
        write_head_file(head_dir / "scratch", (LOOPBACK, 0), HEAD)
        subprocess.run(KEYGEN_COMMAND, shell=True, check=True, cwd=directory, capture_output=True)
        key.chmod(0o600)
        public = socket.create_server(("", 0), backlog=args.streams)
        node_listener, proxy_port = socket.create_server((LOOPBACK, 0), backlog=4096), find_free_ports()
        all_started = multiprocessing.RawValue("b")
        stack.enter_context(_run_in_process(lambda: uvloop.run(_send_tokens(public, args.rate, all_started))))
        echo = socket.create_server(str(head_dir / "control.sock"), family=socket.AF_UNIX)
        stack.enter_context(_run_in_process(partial(_run_echo_server, echo)))
        hub = HubProcess(NodeListener(node_listener, load_server_context(key), "lo"), public.getsockname())
        hub.start(head_dir)
        stack.callback(hub.kill)
        head_node = HeadAddress(*node_listener.getsockname())
        agent = stack.enter_context(_run_in_process(partial(_run_agent, worker_dir, head_node, key, proxy_port)))
        ports = {"past the link": public.getsockname()[1], "through the link": proxy_port}
        _wait_for_port(proxy_port)
        measure = partial(_measure, worker_dir / "control.sock", (hub.pid, agent), args.streams, args.seconds)
        results = {path: measure(all_started, port) for path, port in ports.items()}
    for path, result in results.items():
        latency = f"control: p50 {result['p50_ms']:.1f} ms, p99 {result['p99_ms']:.1f} ms"
        costs = "head node {:.0f}, worker node {:.0f}".format(*result["us_a_token"])
        print(f"{path:17} {result['tokens_per_s']:6.0f} tokens/s; {latency}; CPU µs per token: {costs}")
    direct, proxied = results.values()
    print(f"p99 through the link / past it: {proxied['p99_ms'] / direct['p99_ms']:.1f} (target {MAX_LATENCY_RATIO:g})")
    write_json(args.json, results)
    return 0


@contextlib.contextmanager
def _run_in_process(body: Callable[[], None]) -> Iterator[int]:
    parent = os.getpid()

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
    """Send one token to each new stream, and `rate` tokens per second while `all_started` is set."""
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
        started_at = time.monotonic()
        for stream in streams if all_started.value else ():
            if not stream.is_closing():
                stream.write(TOKEN_PAYLOAD)
        await asyncio.sleep(max(0.0, started_at + 1 / rate - time.monotonic()))


def _run_echo_server(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection:
            while data := connection.recv(64):
                connection.sendall(data)


def _run_agent(directory: Path, head_node: HeadAddress, key: Path, port: int) -> None:
    """Run only the proxies of an agent."""
    context, runtime = load_client_context(key), RuntimeDir(directory)
    runtime.initialize()
    rank_proxy = RankProxy(head_node, context)
    connect = partial(connect_to_head, head_node, context, "clients")
    client_ports = ClientPorts((bind_listener(LOOPBACK, port, listen=False),), connect)

    async def serve() -> None:
        rank_proxy.follow(HEAD.id, head_node.address)
        rank_proxy.admit_ranks(HEAD.id)
        await rank_proxy.open(runtime)
        await client_ports.open()
        await asyncio.Event().wait()

    asyncio.run(serve())


@retry(retry=retry_if_exception_type(ConnectionRefusedError), stop=stop_after_delay(30), wait=wait_fixed(0.05))
def _wait_for_port(port: int) -> None:
    socket.create_connection((LOOPBACK, port)).close()


async def _receive_tokens(port: int, streams: int, all_started: Any, received: Any) -> None:
    first_tokens: asyncio.Queue[None] = asyncio.Queue()

    class Stream(asyncio.Protocol):
        is_new = True

        def data_received(self, data: bytes) -> None:
            received.value += len(data)
            if self.is_new:
                self.is_new = False
                first_tokens.put_nowait(None)

    for opened in range(streams):
        await asyncio.get_running_loop().create_connection(Stream, LOOPBACK, port)
        if opened >= CONNECT_BATCH_SIZE:
            await first_tokens.get()
    for _ in range(min(CONNECT_BATCH_SIZE, streams)):
        await first_tokens.get()
    all_started.value = True
    await asyncio.Event().wait()


def _measure(
    control: Path, endpoint_pids: Sequence[int], streams: int, seconds: float, all_started: Any, port: int
) -> dict[str, Any]:
    """Ping the control socket under load. `endpoint_pids` are the root processes at the two ends of the link."""
    all_started.value, received = False, multiprocessing.RawValue("q")
    with _run_in_process(lambda: uvloop.run(_receive_tokens(port, streams, all_started, received))):
        poll = Retrying(
            retry=retry_if_not_result(bool), stop=stop_after_delay(CONNECT_TIMEOUT_S), wait=wait_fixed(0.05)
        )
        poll(lambda: all_started.value)
        cpu_before, bytes_before = [_cpu_time_s(pid) for pid in endpoint_pids], received.value
        started_at = time.monotonic()
        latencies = list(_ping_latencies_s(control, started_at + seconds))
        tokens, elapsed_s = max(1, (received.value - bytes_before) / len(TOKEN_PAYLOAD)), time.monotonic() - started_at
        costs = [
            1e6 * (_cpu_time_s(pid) - before) / tokens for pid, before in zip(endpoint_pids, cpu_before, strict=True)
        ]
    p50, p99 = (1e3 * float(latency) for latency in np.percentile(latencies, (50, 99)))
    return {"tokens_per_s": tokens / elapsed_s, "p50_ms": p50, "p99_ms": p99, "us_a_token": costs}


def _ping_latencies_s(control: Path, until: float) -> Iterator[float]:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(str(control))
        connection.sendall(b"?")
        connection.recv(1)  # not timed, because it includes connecting to the head node
        while True:
            sent_at = time.monotonic()
            connection.sendall(b"?")
            if not connection.recv(1):
                raise ConnectionError("the link to the head node closed")
            yield time.monotonic() - sent_at
            if time.monotonic() > until:
                return
            time.sleep(PING_INTERVAL_S)


def _cpu_time_s(pid: int) -> float:
    return sum(cpu_times_by_title(pid).values())


if __name__ == "__main__":
    sys.exit(main())
