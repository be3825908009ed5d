"""Fork the front end and its API servers, if there are several, and at their request their sandbox zygotes."""

from __future__ import annotations

import itertools
import socket
from functools import partial
from typing import TYPE_CHECKING

from elastic_daemon.node.processes.startup import set_process_title
from elastic_daemon.node.zygote.fork_server import ForkServer, close_all
from elastic_daemon.node.zygote.model import ConfiguredModel
from elastic_daemon.telemetry.log_handlers import limit_handler_blocking
from elastic_daemon.wire.zygote_messages import Forked, ForkFrontend

if TYPE_CHECKING:
    from elastic_daemon.frontend.api_servers.launcher import ApiServerLauncher

create_request_sockets = partial(socket.socketpair, type=socket.SOCK_SEQPACKET)


def fork_frontend(server: ForkServer, model: ConfiguredModel, request: ForkFrontend) -> Forked:
    if (count := model.deployment.api_server_count) > 1:
        return _fork_api_servers(server, model, request, count)
    launcher_end, zygote_end = create_request_sockets()

    def run_leader() -> None:
        zygote_end.close()
        _run_frontend(model, request, launcher_end)

    with launcher_end, zygote_end:
        forked = server.fork_group(request, run_leader)
        _serve_sandbox_zygotes(server, model, request, forked.pid, 0, zygote_end)
    return forked


def _fork_api_servers(server: ForkServer, model: ConfiguredModel, request: ForkFrontend, count: int) -> Forked:
    """Fork the front end and its API servers, and replace those at its request."""
    from elastic_daemon.frontend.api_servers.launcher import (
        ApiServerLauncher,
        ApiServerSockets,
        create_socket_pairs,
        serve_fork_request,
    )
    from elastic_daemon.frontend.api_servers.process import run_api_server
    from elastic_daemon.frontend.requests.admission import SharedRequestCounts

    frontend_ends, server_ends = zip(*(create_socket_pairs() for _ in range(count)), strict=True)
    launcher_end, zygote_end = create_request_sockets()
    sandbox_pairs = [create_request_sockets() for _ in range(count)]
    counts = SharedRequestCounts(count)

    def close_all_but(*kept: socket.socket) -> None:
        """Close the inherited sockets of other processes, or no process would see another's exit."""
        inherited = {launcher_end, zygote_end, *itertools.chain(*frontend_ends, *server_ends, *sandbox_pairs)}
        close_all(*inherited.difference(kept))

    def run_server(index: int, sockets: ApiServerSockets) -> None:
        close_all_but(*sockets, sandbox_launcher := sandbox_pairs[index][0])
        set_process_title(f"API server {index}")
        counts.set_process_index(index)
        _prepare(model)
        run_api_server(model.deployment, request, sockets, counts, sandbox_launcher)

    def run_leader() -> None:
        close_all_but(launcher_end, *itertools.chain(*frontend_ends))
        _run_frontend(model, request, ApiServerLauncher(frontend_ends, counts, launcher_end))

    def replace_server(index: int, sockets: ApiServerSockets) -> None:
        if index < count:
            sandbox_pairs[index] = create_request_sockets()
            with sandbox_pairs[index][0], sandbox_pairs[index][1] as sandbox_requests:
                server.replace_worker(pid, index, partial(run_server, index, sockets))
                _serve_sandbox_zygotes(server, model, request, pid, index, sandbox_requests)

    try:
        servers = [partial(run_server, index, sockets) for index, sockets in enumerate(server_ends)]
        pid = server.fork_group(request, run_leader, servers).pid
        server.listen(pid, zygote_end, partial(serve_fork_request, fork=replace_server))
        for index, (_, requests) in enumerate(sandbox_pairs):
            _serve_sandbox_zygotes(server, model, request, pid, index, requests)
    finally:
        close_all_but()
    return Forked(pid)


def _serve_sandbox_zygotes(
    server: ForkServer, model: ConfiguredModel, request: ForkFrontend, leader: int, index: int, sock: socket.socket
) -> None:
    """Replace the sandbox zygote of the API server `index` on each request. It is the worker with the index ~index."""
    from elastic_daemon.frontend.sandbox.launcher import serve_zygote_request
    from elastic_daemon.frontend.sandbox.offload import run_sandbox_zygote

    def run(requests: socket.socket) -> None:
        set_process_title("sandbox zygote")
        _prepare(model)
        run_sandbox_zygote(model.deployment, request.settings, requests)

    def fork(requests: socket.socket) -> None:
        server.replace_worker(leader, ~index, partial(run, requests))

    server.listen(leader, sock, partial(serve_zygote_request, fork=fork))


def _run_frontend(model: ConfiguredModel, request: ForkFrontend, helpers: ApiServerLauncher | socket.socket) -> None:
    from elastic_daemon.frontend.process import run_frontend

    _prepare(model)
    run_frontend(model.deployment, request, helpers)


def _prepare(model: ConfiguredModel) -> None:
    model.require_tokenizer_files()
    limit_handler_blocking()
