"""Packets between the master process and a supervisor."""

from dataclasses import dataclass

from elastic_daemon.wire.codec import Decoder

MAX_PACKET_BYTES = 1 << 16


@dataclass(frozen=True)
class SupervisorHeartbeat:
    """Sent twice a second by the control loop. The master process replaces a supervisor that stays silent."""


@dataclass(frozen=True)
class Notify:
    """sd_notify(3) `fields` to forward to systemd, which does not accept them from the supervisor."""

    fields: dict[str, str | int]


@dataclass(frozen=True)
class CheckRuntimeDir:
    """Check that the runtime directory still exists. The reply is `RuntimeDirStatus`."""


@dataclass(frozen=True)
class UsePlainPath:
    """Use the runtime directory's plain path, because children cannot reach it through the master's file descriptor."""


@dataclass(frozen=True)
class SighupHandled:
    """The supervisor has acted on all SIGHUPs up to this monotonic time."""

    up_to: float


@dataclass(frozen=True)
class DaemonExiting:
    """The daemon is exiting. Do not replace this supervisor, whatever its exit status."""


@dataclass(frozen=True)
class RuntimeDirStatus:
    """Sent on request and after a change. `moved` means that the runtime directory was deleted and has been recreated.
    `error` is why operators cannot reach the daemon at the configured path."""

    moved: bool
    error: str | None


FromSupervisor = SupervisorHeartbeat | Notify | CheckRuntimeDir | UsePlainPath | SighupHandled | DaemonExiting
FROM_SUPERVISOR: Decoder[FromSupervisor] = Decoder(FromSupervisor)
FROM_MASTER: Decoder[RuntimeDirStatus] = Decoder(RuntimeDirStatus)
