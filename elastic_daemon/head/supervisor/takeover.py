"""Supervisor failover: the snapshot that a new supervisor starts from."""

import pickle
from dataclasses import dataclass

import msgspec

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.leadership import HeadSnapshot
from elastic_daemon.head.supervisor.stored_settings import StoredSettings
from elastic_daemon.node.node import NodeSnapshot
from elastic_daemon.node.runtime.shared_memory import SharedRecord


@dataclass(frozen=True)
class SupervisorSnapshot:
    """The state that a new supervisor cannot recover from the ranks or the front end.

    `settings` include all reloads. `barred` maps GPUs to reasons, and `barred_on_disk` is its last persisted value.
    """

    controller: p.ControllerSnapshot
    settings: StoredSettings
    node: NodeSnapshot
    barred: dict[str, str]
    barred_on_disk: dict[str, str]
    head: HeadSnapshot | None = None


def save_snapshot(record: SharedRecord, snapshot: SupervisorSnapshot) -> None:
    # Only builtins are pickled: a pickled class would tie the snapshot to that class's module path.
    record.write(pickle.dumps(msgspec.to_builtins(snapshot)))


def load_snapshot(record: SharedRecord) -> SupervisorSnapshot | None:
    """Return the snapshot of the previous supervisor, which had the same protocol fingerprint, if there was one."""
    data = record.read()
    return None if data is None else msgspec.convert(pickle.loads(data), SupervisorSnapshot)
