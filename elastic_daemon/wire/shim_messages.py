"""What the keeper and the main process of a systemd service tell each other, in packets. Pure.

The two may be of different versions. Where they do not understand each other, the daemon ends and starts again.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from elastic_daemon.wire.codec import Decoder
from elastic_daemon.wire.master_messages import Notify, UpgradeRejected


@dataclass(frozen=True)
class LaunchEnvironment:
    """What a daemon was started in, and cannot change while it lives. Said first to a main process that has found it.

    `command`, `variables` (digests, since some are secret), `unit` (settings of the unit that hold for processes from
    their start on), `packages` (versions of what ranks have imported), `files` (digests of what the flags name).
    """

    wire_tag = "Circumstances"
    command: str
    variables: dict[str, str] = field(default_factory=dict)
    unit: dict[str, str] = field(default_factory=dict)
    packages: dict[str, str] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Detach:
    """The service is restarted, and this main process ends: go on without it until the next one comes. Answered by
    `DetachReply`."""

    wire_tag = "LetGo"


@dataclass(frozen=True)
class DetachReply:
    """Whether the keeper goes on by itself (`so`). If not, the daemon has to be stopped."""

    wire_tag = "OnItsOwn"
    so: bool


@dataclass(frozen=True)
class RenewSupervisor:
    """Have a supervisor with the code and the settings that are there now. Answered by `UpgradeRejected` if that cannot
    be."""

    wire_tag = "Renew"


@dataclass(frozen=True)
class DaemonExited:
    """The daemon has ended with this `status`."""

    wire_tag = "Ended"
    status: int


FromShim = Detach | RenewSupervisor
ToShim = LaunchEnvironment | Notify | DetachReply | UpgradeRejected | DaemonExited
FROM_SHIM: Decoder[FromShim] = Decoder(FromShim)
TO_SHIM: Decoder[ToShim] = Decoder(ToShim)
