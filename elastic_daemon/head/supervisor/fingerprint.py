"""Decides whether a new supervisor can take over running processes, by the protocol fingerprint and the settings."""

from elastic_daemon.head.master.upgrade import HandoffState
from elastic_daemon.head.supervisor.takeover import SupervisorSnapshot, load_snapshot
from elastic_daemon.node.runtime import shared_memory
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire.agent_messages import FromAgent, OpenConnection, ToAgent
from elastic_daemon.wire.frontend_messages import FromFrontend, ToFrontend
from elastic_daemon.wire.master_messages import FromMaster, FromSupervisor
from elastic_daemon.wire.rank_messages import FromRank, ToRank
from elastic_daemon.wire.structure import fingerprint
from elastic_daemon.wire.zygote_messages import FromZygote, ToZygote
from watchdog.heartbeat import layout

MESSAGES = (
    *(FromRank, ToRank, FromFrontend, ToFrontend, FromZygote, ToZygote, FromAgent, OpenConnection, ToAgent),
    *(FromMaster, FromSupervisor),
)
INHERITED_STATE = (HandoffState, SupervisorSnapshot)
SHARED_MEMORY_LAYOUT = (shared_memory.MAX_RECORD_BYTES, shared_memory.LOG_HALF_BYTES, layout.VERSION)


def protocol_fingerprint() -> str:
    return fingerprint(MESSAGES, INHERITED_STATE, SHARED_MEMORY_LAYOUT)


def find_incompatibility(handoff: HandoffState, configured: Settings) -> str | None:
    """Return why this installation cannot take over from the running supervisor, or None if it can."""
    if handoff.fingerprint != protocol_fingerprint():
        return "uses a different protocol than the running ranks"
    snapshot = load_snapshot(shared_memory.SharedRecord(handoff.snapshot_fd))
    assert snapshot is not None, "a supervisor requests an upgrade only after it has saved a snapshot"
    return snapshot.settings.find_incompatibility(configured)
