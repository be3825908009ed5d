"""A real supervisor whose master process, zygote and controller are absent."""

import contextlib
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.experts.weights import ServedWeights
from elastic_daemon.head.master.process import SupervisorResources
from elastic_daemon.head.supervisor.actions import ActionExecutor
from elastic_daemon.head.supervisor.process import Supervisor
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.runtime.shared_memory import SharedLog, SharedRecord
from elastic_daemon.settings.sources import SettingsSources
from tests.support.runtime_dir import PlainRuntimeDir
from watchdog.system.sd_notify import NotifyConfig


class Supervisors:
    """Builds supervisors in `directory`. Call `make` with a running event loop."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self.directory, self._stack = directory, stack

    def make(self, predecessor=None, **flags: Any) -> Supervisor:
        sources = SettingsSources({"runtime_dir": self.directory, **flags}, {})
        runtime = PlainRuntimeDir(self.directory)
        runtime.scratch.mkdir(exist_ok=True)
        runtime.fence_word.unlink(missing_ok=True)
        own_end, self.master = map(self._stack.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
        listener = self._stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        resources = SupervisorResources(
            runtime=runtime,
            fence=FenceWord(runtime.fence_word, writer=True),
            listeners=(listener,),
            zygote=Mock(),
            master_link=own_end,
            supervision=NotifyConfig("unused"),
            snapshot_record=SharedRecord(),
            events=SharedLog(),
            recoveries=SharedLog(),
            metrics=SharedRecord(),
            generation=0,
        )
        return Supervisor(sources.load().settings, sources, resources, predecessor)


@contextlib.contextmanager
def make_supervisors(directory: Path) -> Iterator[Supervisors]:
    with contextlib.ExitStack() as stack:
        yield Supervisors(directory, stack)


def start_with(supervisor: Supervisor, controller: Any, actions: tuple[p.Action, ...] = ()) -> None:
    links, operations = supervisor.links, supervisor.plane.operations
    executor = ActionExecutor(
        controller, links, supervisor._persistence, operations, supervisor._http, supervisor._restart_gate
    )
    links.loop.start(controller, executor, actions)


def start_recording(supervisor: Supervisor, on_event=None) -> list[p.Event]:
    """Start a controller that decides nothing, and return the list of the events that it gets."""
    events: list[p.Event] = []

    def handle(event: p.Event, _now: float) -> tuple[()]:
        (on_event or events.append)(event)
        return ()

    controller = Mock(handle=handle, stop_requested=False, placement=None)
    controller.health_snapshot.return_value = controller.next_deadline.return_value = None
    controller.set_policy.return_value = ()
    controller.core.policy.min_ranks, controller.capacity.gpus.barred = 1, {}
    controller.core.weights = ServedWeights()
    start_with(supervisor, controller)
    return events


def execute(supervisor: Supervisor, *actions: p.Action) -> None:
    supervisor.links.loop.decide(lambda _: actions)
