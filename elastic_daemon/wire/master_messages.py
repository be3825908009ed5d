"""What a supervisor and the keeper tell each other, in packets. Pure.

One that is to take the place of another, after an upgrade, has a line of its own meanwhile.
"""

from __future__ import annotations

from dataclasses import dataclass

from elastic_daemon.wire.codec import Decoder

MAX_PACKET_BYTES = 1 << 16
"""None is larger."""


@dataclass(frozen=True)
class SupervisorHeartbeat:
    """Said twice a second by the control loop: a supervisor that is silent for long is replaced."""

    wire_tag = "SupervisorHeartbeat"


@dataclass(frozen=True)
class Notify:
    """Words for the service manager (`fields`, see sd_notify(3)), which listens to the keeper alone."""

    wire_tag = "Notify"
    fields: dict[str, str | int]


@dataclass(frozen=True)
class CheckRuntimeDir:
    """Is the runtime directory still there? Answered by `RuntimeDirStatus`."""

    wire_tag = "CheckRuntimeDir"


@dataclass(frozen=True)
class UsePlainPath:
    """Children cannot reach the runtime directory through a descriptor of the keeper, and get its path."""

    wire_tag = "UsePlainPath"


@dataclass(frozen=True)
class DaemonExiting:
    """The daemon ends. However this process does from now on, no other takes its place."""

    wire_tag = "DaemonExiting"


@dataclass(frozen=True)
class RuntimeDirStatus:
    """Said when asked, and when something has changed. `moved`: the runtime directory had vanished, and has another
    place by now. `error`: why operators do not find the daemon there."""

    wire_tag = "RuntimeDirStatus"
    moved: bool
    error: str | None


@dataclass(frozen=True)
class StartUpgrade:
    """Start a supervisor with the code that is installed now, if its `fingerprint` are these. Answered by what that one
    says, `SuccessorReady` or `UpgradeRejected`."""

    wire_tag = "StartUpgrade"
    fingerprint: str


@dataclass(frozen=True)
class SteppedDown:
    """This supervisor has nothing more to say: the heir may take its place."""

    wire_tag = "SteppedDown"


@dataclass(frozen=True)
class SuccessorReady:
    """Said by an heir of this `version`: it can take over, once the supervisor has resigned."""

    wire_tag = "SuccessorReady"
    version: str


@dataclass(frozen=True)
class UpgradeRejected:
    """Said by an heir that cannot take over, with the `reason`, and by a supervisor that cannot be replaced."""

    wire_tag = "Unfit"
    reason: str


@dataclass(frozen=True)
class ReplaceSupervisor:
    """The service was restarted: read the settings anew, and have a supervisor with the code that is installed now.
    Answered by `SteppedDown`, or by `UpgradeRejected` if that takes other ranks."""

    wire_tag = "ReplaceSupervisor"


@dataclass(frozen=True)
class ActivateSuccessor:
    """Said to an heir: the supervisor before it has ended."""

    wire_tag = "ActivateSuccessor"


FromSupervisor = (
    SupervisorHeartbeat
    | Notify
    | CheckRuntimeDir
    | UsePlainPath
    | DaemonExiting
    | StartUpgrade
    | SteppedDown
    | SuccessorReady
    | UpgradeRejected
)
FromMaster = RuntimeDirStatus | SuccessorReady | UpgradeRejected | ReplaceSupervisor | ActivateSuccessor
FROM_SUPERVISOR: Decoder[FromSupervisor] = Decoder(FromSupervisor)
FROM_MASTER: Decoder[FromMaster] = Decoder(FromMaster)
