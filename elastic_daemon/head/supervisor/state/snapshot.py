"""Supervisor failover: the snapshot that a new supervisor starts from."""

import pickle
from dataclasses import dataclass

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.adapters import AdapterCatalog
from elastic_daemon.head.supervisor.leadership import HeadSnapshot
from elastic_daemon.node.node import NodeSnapshot
from elastic_daemon.node.runtime.shared_memory import SharedRecord
from elastic_daemon.settings.schema import Settings


@dataclass(frozen=True)
class SupervisorSnapshot:
    """The state that a new supervisor cannot recover from the ranks or the front end.

    `settings` include all reloads. `barred` maps GPUs to reasons, and `barred_on_disk` is its last persisted value.
    """

    controller: p.ControllerSnapshot
    settings: Settings
    node: NodeSnapshot
    barred: dict[str, str]
    barred_on_disk: dict[str, str]
    head: HeadSnapshot | None = None
    adapters: AdapterCatalog | None = None


def save_snapshot(record: SharedRecord, snapshot: SupervisorSnapshot) -> None:
    record.write(pickle.dumps(snapshot))  # all supervisors are forks of one process, so they have the same classes


def load_snapshot(record: SharedRecord) -> SupervisorSnapshot | None:
    """Return the snapshot of the previous supervisor, if there was one."""
    data = record.read()
    return None if data is None else pickle.loads(data)
