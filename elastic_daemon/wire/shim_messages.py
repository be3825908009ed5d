"""Packets between the master process and the systemd shim, which is the service's main process.

The two may run different versions. If they cannot decode each other's messages, the daemon does a full restart.
"""

from dataclasses import dataclass, field

from elastic_daemon.wire.codec import Decoder
from elastic_daemon.wire.master_messages import Notify, UpgradeRejected


@dataclass(frozen=True)
class LaunchEnvironment:
    """The parts of a daemon's environment that only a full restart can change. The first message to a new shim.

    They are the `command`, digests of the environment `variables` (some are secret), the `unit` settings that apply at
    process start, the versions of the `packages` that ranks import, and digests of the `files` that flags refer to.
    """

    wire_tag = "Circumstances"
    command: str
    variables: dict[str, str] = field(default_factory=dict)
    unit: dict[str, str] = field(default_factory=dict)
    packages: dict[str, str] = field(default_factory=dict)
    files: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Detach:
    """The service is restarting and this shim will exit. Keep running until the next one. `DetachReply` follows."""

    wire_tag = "LetGo"


@dataclass(frozen=True)
class DetachReply:
    """`so` is true if the master process keeps running without the shim. Otherwise the shim must stop the daemon."""

    wire_tag = "OnItsOwn"
    so: bool


@dataclass(frozen=True)
class RenewSupervisor:
    """Replace the supervisor with one that has the current code and settings. A failure returns `UpgradeRejected`."""

    wire_tag = "Renew"


@dataclass(frozen=True)
class DaemonExited:
    """The daemon exited with this `status`."""

    wire_tag = "Ended"
    status: int


FromShim = Detach | RenewSupervisor
ToShim = LaunchEnvironment | Notify | DetachReply | UpgradeRejected | DaemonExited
FROM_SHIM: Decoder[FromShim] = Decoder(FromShim)
TO_SHIM: Decoder[ToShim] = Decoder(ToShim)
