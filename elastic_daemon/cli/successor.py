"""The new supervisor of a live upgrade: `python -m elastic_daemon.cli.successor HANDOFF_STATE serve ...`.

It is a new program, not a fork of the master process, so that it runs the code that is installed now.
"""

import socket
import sys
from functools import partial
from pathlib import Path

from elastic_daemon import __version__
from elastic_daemon.cli.commands.serve import run_successor
from elastic_daemon.cli.entrypoint import main
from elastic_daemon.errors import StartError
from elastic_daemon.head.master.process import SupervisorResources
from elastic_daemon.head.master.upgrade import HandoffState
from elastic_daemon.node.processes.launcher import ZygoteHandle
from elastic_daemon.node.processes.startup import set_process_title
from elastic_daemon.node.runtime.directory import InheritedRuntimeDir
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.node.runtime.shared_memory import SharedLog, SharedRecord
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire.codec import encode
from elastic_daemon.wire.master_messages import (
    FROM_MASTER,
    MAX_PACKET_BYTES,
    ActivateSuccessor,
    SuccessorReady,
    UpgradeRejected,
)
from watchdog.system.linux import die_with_parent, pidfd_open
from watchdog.system.sd_notify import NotifyConfig


def take_over(handoff: HandoffState, settings: Settings) -> SupervisorResources:
    """Report readiness to the master process and wait until the old supervisor has exited. Raises StartError."""
    from elastic_daemon.head.supervisor.fingerprint import find_incompatibility

    link = socket.socket(fileno=handoff.link_fd)
    if (problem := find_incompatibility(handoff, settings)) is not None:
        reason = f"version {__version__} {problem}: restart the daemon"
        link.send(encode(UpgradeRejected(reason)))
        raise StartError(reason)
    runtime = InheritedRuntimeDir(
        Path(handoff.runtime_path), Path(handoff.runtime_stable_path), handoff.runtime_dir_error
    )
    resources = SupervisorResources(
        runtime,
        FenceWord(runtime.fence_word, writer=True, inherited=True),
        tuple(socket.socket(fileno=listener) for listener in (handoff.listener_fd, *handoff.extra_listener_fds)),
        ZygoteHandle(handoff.zygote_pid, pidfd_open(handoff.zygote_pid), socket.socket(fileno=handoff.zygote_fd)),
        link,
        NotifyConfig(handoff.notify_address, handoff.watchdog_s),
        SharedRecord(handoff.snapshot_fd),
        SharedLog(handoff.events_fd),
        SharedLog(handoff.recoveries_fd),
        SharedRecord(handoff.metrics_fd),
        handoff.generation,
        handoff.ready_notified,
        is_upgrade=True,
    )
    link.send(encode(SuccessorReady(__version__)))
    while not isinstance(FROM_MASTER.decode(link.recv(MAX_PACKET_BYTES)), ActivateSuccessor):
        pass  # skip broadcasts; if the master process exits, so does this one
    set_process_title("supervisor")
    return resources


if __name__ == "__main__":
    inherited = HandoffState.from_json(sys.argv[1])
    die_with_parent(inherited.master_pid)
    set_process_title("next supervisor")
    main(sys.argv[2:], partial(run_successor, partial(take_over, inherited)))
