"""Fork the zygote's children, and reap them.

Children die with the zygote (parent-death signal). An exited child stays a zombie until the supervisor requests its
reaping, so that a watched pid is never reused.
"""

import select
import socket
from collections.abc import Callable, Sequence

import structlog

from elastic_daemon.errors import ElasticError, StartError
from elastic_daemon.node.processes.exit_status import Reaper
from elastic_daemon.node.processes.fork import fork
from elastic_daemon.node.runtime.rank_files import remove_rank_files
from elastic_daemon.wire.zygote_messages import ChildInfo, ForkAdapterReader, Forked, ForkRank, ForkRequest, Reaped
from watchdog.system.terminal import print_error

log = structlog.get_logger(__name__)

RequestHandler = Callable[[socket.socket], bool]
"""Serves one request from a readable socket, and returns False at EOF."""


class ForkServer:
    """The zygote's children. Each runs `prepare_child` first."""

    def __init__(self, prepare_child: Callable[[ForkRequest], None]) -> None:
        self._prepare_child = prepare_child
        self._groups: dict[int, tuple[ForkRequest, dict[int, int]]] = {}
        """The request, and the workers' pids by index. The key is the leader's pid."""
        self._request_sockets: dict[socket.socket, tuple[int, RequestHandler]] = {}
        """The sockets on which children request workers, each with the pid of their group's leader."""
        self._reaper = Reaper()

    def fork_group(
        self, request: ForkRequest, run_leader: Callable[[], None], workers: Sequence[Callable[[], None]] = ()
    ) -> Forked:
        """Fork a leader and workers that are killed when it is reaped. Raise StartError if any fork fails."""
        pids: list[int] = []
        try:
            for run_worker in workers:
                pids.append(self.fork_child(request, run_worker))
            pid = self.fork_child(request, run_leader)
        except StartError:
            self._reaper.kill_and_reap(pids)
            if isinstance(request, ForkRank):
                remove_rank_files(request, pids)
            raise
        self._groups[pid] = request, dict(enumerate(pids))
        return Forked(pid, tuple(pids))

    def fork_child(self, request: ForkRequest, body: Callable[[], None]) -> int:
        """Fork a child that runs `body` and exits, and return its pid. Raise StartError if the fork fails."""
        inherited = tuple(self._request_sockets)
        try:
            return fork(request.title, lambda: self._run_child(request, body), close=inherited).pid
        except OSError as error:  # a temporary shortage of memory or pids
            raise StartError(f"the {request.title} cannot be forked: {error.strerror}") from error

    def replace_worker(self, leader_pid: int, index: int, body: Callable[[], None]) -> None:
        """Kill a worker, which has exited or hangs, and fork another. Raise StartError if the fork fails."""
        request, workers = self._groups[leader_pid]
        if index in workers:
            self._reaper.kill_and_reap([workers.pop(index)])
        workers[index] = self.fork_child(request, body)

    def listen(self, leader_pid: int, sock: socket.socket, handler: RequestHandler) -> None:
        """Let `serve_leaders` take requests from a process of a group, until it closes `sock` or the leader exits."""
        self._request_sockets[socket.socket(fileno=sock.detach())] = leader_pid, handler

    def serve_leaders(self, until_readable: socket.socket) -> None:
        """Serve the leaders' requests, which yield to those on `until_readable`."""
        while True:
            poller = select.poll()
            sockets = {sock.fileno(): sock for sock in self._request_sockets}
            for fd in (until_readable.fileno(), *sockets):
                poller.register(fd, select.POLLIN)
            ready = [fd for fd, _ in poller.poll()]
            if until_readable.fileno() in ready:
                return
            pid, handler = self._request_sockets[sock := sockets[ready[0]]]
            try:
                if not handler(sock):
                    self._stop_listening(sock)
            except (StartError, OSError, MemoryError) as error:  # may be temporary, and a crash would kill all ranks
                log.warning("worker_not_forked", leader=pid, error=str(error))

    def children(self) -> tuple[ChildInfo, ...]:
        """List the leaders. Only a rank's workers are included: the pids of others can be reused at any time."""
        return tuple(
            ChildInfo(pid, request.rank, request.incarnation, tuple(workers.values()))
            if isinstance(request, ForkRank)
            else ChildInfo(pid)
            for pid, (request, workers) in self._groups.items()
        )

    def kill_adapter_readers(self) -> None:
        """They work for a supervisor that is gone."""
        readers = [pid for pid, (request, _) in self._groups.items() if isinstance(request, ForkAdapterReader)]
        self._reaper.kill_and_reap(readers)
        for pid in readers:
            del self._groups[pid]

    def reap(self, pid: int) -> Reaped:
        for sock in [sock for sock, (leader, _) in self._request_sockets.items() if leader == pid]:
            self._stop_listening(sock)
        request, workers = self._groups.pop(pid, (None, {}))
        status = self._reaper.reap(pid, workers.values())
        if isinstance(request, ForkRank):
            remove_rank_files(request, (pid, *workers.values()))
        return Reaped(status)

    def reap_stuck(self) -> None:
        self._reaper.reap_stuck()

    def _stop_listening(self, sock: socket.socket) -> None:
        del self._request_sockets[sock]
        sock.close()

    def _run_child(self, request: ForkRequest, body: Callable[[], None]) -> int:
        try:
            self._prepare_child(request)
            body()
        except ElasticError as error:
            print_error(f"elastic-daemon {request.title}: {error}")
            return error.exit_code
        return 0


def close_all(*sockets: socket.socket) -> None:
    for sock in sockets:
        sock.close()
