"""Fork the zygote's children, and reap them.

Children die with the zygote (parent-death signal). An exited child stays a zombie until the supervisor requests its
reaping, so that a watched pid is never reused.
"""

from __future__ import annotations

import os
import socket
import sys
import traceback
from collections.abc import Callable, Sequence
from typing import NoReturn

from elastic_daemon.errors import ElasticError, StartError
from elastic_daemon.node.processes.exit_status import Reaper
from elastic_daemon.node.processes.startup import set_process_title
from elastic_daemon.node.runtime.rank_files import remove_rank_files
from elastic_daemon.wire.zygote_messages import ChildInfo, Forked, ForkRank, ForkRequest, Reaped
from watchdog.system.linux import die_with_parent
from watchdog.system.terminal import print_error


class ForkServer:
    """The zygote's children. Each runs `prepare_child` first."""

    def __init__(self, prepare_child: Callable[[ForkRequest], None]) -> None:
        self._prepare_child = prepare_child
        self._groups: dict[int, tuple[ForkRequest, tuple[int, ...]]] = {}
        """The request and the workers' pids, by the leader's pid."""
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
        self._groups[pid] = request, tuple(pids)
        return Forked(pid, tuple(pids))

    def fork_child(self, request: ForkRequest, body: Callable[[], None]) -> int:
        """Fork a child that runs `body` and exits, and return its pid. Raise StartError if the fork fails."""
        parent = os.getpid()
        try:
            pid = os.fork()
        except OSError as error:  # a temporary shortage of memory or pids
            raise StartError(f"the {request.title} cannot be forked: {error.strerror}") from error
        if pid == 0:
            self._run_child(parent, request, body)
        return pid

    def children(self) -> tuple[ChildInfo, ...]:
        return tuple(
            ChildInfo(pid, request.rank, request.incarnation, worker_pids)
            if isinstance(request, ForkRank)
            else ChildInfo(pid, worker_pids=worker_pids)
            for pid, (request, worker_pids) in self._groups.items()
        )

    def reap(self, pid: int) -> Reaped:
        request, worker_pids = self._groups.pop(pid, (None, ()))
        status = self._reaper.reap(pid, worker_pids)
        if isinstance(request, ForkRank):
            remove_rank_files(request, (pid, *worker_pids))
        return Reaped(status)

    def reap_stuck(self) -> None:
        self._reaper.reap_stuck()

    def _run_child(self, parent: int, request: ForkRequest, body: Callable[[], None]) -> NoReturn:
        code = 1
        try:
            die_with_parent(parent)
            set_process_title(request.title)
            self._prepare_child(request)
            body()
            code = 0
        except ElasticError as error:
            print_error(f"elastic-daemon {request.title}: {error}")
            code = error.exit_code
        except SystemExit as error:
            code = error.code if isinstance(error.code, int) else 1
        except BaseException:
            traceback.print_exc()
        finally:
            sys.stderr.flush()
            os._exit(code)


def close_all(*sockets: socket.socket) -> None:
    for sock in sockets:
        sock.close()
