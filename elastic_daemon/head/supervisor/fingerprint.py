"""The protocol fingerprint, which decides whether a new supervisor can take over running processes."""

from __future__ import annotations

from elastic_daemon.head.master.upgrade import HandoffState
from elastic_daemon.head.supervisor.takeover import SupervisorSnapshot
from elastic_daemon.node.runtime import shared_memory
from elastic_daemon.wire.frontend_messages import FromFrontend, ToFrontend
from elastic_daemon.wire.master_messages import FromMaster, FromSupervisor
from elastic_daemon.wire.node_messages import FromAgent, OpenConnection, ToAgent
from elastic_daemon.wire.rank_messages import FromRank, ToRank
from elastic_daemon.wire.structure import fingerprint
from elastic_daemon.wire.zygote_messages import FromZygote, ToZygote
from watchdog.heartbeat import layout

PROTOCOL_TYPES = (
    *(FromRank, ToRank, FromFrontend, ToFrontend, FromZygote, ToZygote, FromAgent, OpenConnection, ToAgent),
    *(FromMaster, FromSupervisor, HandoffState, SupervisorSnapshot),
)
SHARED_MEMORY_LAYOUT = (shared_memory.MAX_RECORD_BYTES, shared_memory.LOG_HALF_BYTES, layout.VERSION)


def protocol_fingerprint() -> str:
    return fingerprint(PROTOCOL_TYPES, SHARED_MEMORY_LAYOUT)
