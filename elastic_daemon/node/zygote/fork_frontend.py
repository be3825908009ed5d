"""Fork the front end, and its API servers if there are several."""

from __future__ import annotations

import itertools
import socket
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from elastic_daemon.node.processes.startup import set_process_title
from elastic_daemon.node.zygote.fork_server import ForkServer, close_all
from elastic_daemon.node.zygote.model import ConfiguredModel
from elastic_daemon.telemetry.log_handlers import limit_handler_blocking
from elastic_daemon.wire.zygote_messages import Forked, ForkFrontend

if TYPE_CHECKING:
    from elastic_daemon.frontend.api_servers.launcher import ApiServerLauncher


def fork_frontend(server: ForkServer, model: ConfiguredModel, request: ForkFrontend) -> Forked:
    if request.settings.serves_gateways:
        request = replace(request, weights_id=model.weights_id)
    if (count := model.deployment.api_server_count) > 1:
        return _fork_api_servers(server, model, request, count)
    return server.fork_group(request, partial(_run_frontend, model, request))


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
    launcher_end, zygote_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    counts = SharedRequestCounts(count)

    def close_all_but(*kept: socket.socket) -> None:
        """Close the inherited sockets of other processes, or no process would see another's exit."""
        close_all(*{launcher_end, zygote_end, *itertools.chain(*frontend_ends, *server_ends)}.difference(kept))

    def run_server(index: int, sockets: ApiServerSockets) -> None:
        close_all_but(*sockets)
        set_process_title(f"API server {index}")
        counts.set_process_index(index)
        model.require_tokenizer_files()
        limit_handler_blocking()
        run_api_server(model.deployment, request, sockets, counts)

    def run_leader() -> None:
        close_all_but(launcher_end, *itertools.chain(*frontend_ends))
        _run_frontend(model, request, ApiServerLauncher(frontend_ends, counts, launcher_end))

    def replace_server(index: int, sockets: ApiServerSockets) -> None:
        if index < count:
            server.replace_worker(pid, index, partial(run_server, index, sockets))

    try:
        servers = [partial(run_server, index, sockets) for index, sockets in enumerate(server_ends)]
        pid = server.fork_group(request, run_leader, servers).pid
        server.listen(pid, socket.socket(fileno=zygote_end.detach()), partial(serve_fork_request, fork=replace_server))
    finally:
        close_all_but()
    return Forked(pid)


def _run_frontend(model: ConfiguredModel, request: ForkFrontend, launcher: ApiServerLauncher | None = None) -> None:
    from elastic_daemon.frontend.process import run_frontend

    model.require_tokenizer_files()
    limit_handler_blocking()
    run_frontend(model.deployment, request, launcher)
