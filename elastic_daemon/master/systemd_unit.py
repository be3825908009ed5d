"""What systemd says of the unit that this process runs in. It is asked over the system bus, which any user may do."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

SYSTEMCTL_TIMEOUT_S: Final = 3.0
"""How long an answer may take."""

EXEC_PROPERTIES: Final = (
    *("Slice", "User", "Group", "SupplementaryGroups", "DynamicUser", "UMask", "WorkingDirectory", "RootDirectory"),
    "RootImage",
    *("RuntimeDirectory", "StateDirectory", "CacheDirectory", "LogsDirectory", "ConfigurationDirectory"),
    *("ProtectSystem", "ProtectHome", "ReadWritePaths", "ReadOnlyPaths", "InaccessiblePaths", "ExecPaths"),
    *("NoExecPaths", "BindPaths", "BindReadOnlyPaths", "TemporaryFileSystem", "MountAPIVFS", "MountFlags"),
    *("PrivateTmp", "PrivateMounts", "PrivateIPC", "PrivateDevices", "PrivateNetwork", "PrivateUsers"),
    *("ProtectProc", "ProcSubset", "ProtectClock", "ProtectControlGroups", "ProtectHostname", "ProtectKernelLogs"),
    *("ProtectKernelModules", "ProtectKernelTunables", "NetworkNamespacePath", "IPCNamespacePath"),
    *("CapabilityBoundingSet", "AmbientCapabilities", "NoNewPrivileges", "SecureBits", "LockPersonality"),
    *("MemoryDenyWriteExecute", "RestrictAddressFamilies", "RestrictNamespaces", "RestrictRealtime"),
    *("RestrictSUIDSGID", "SystemCallArchitectures", "SystemCallFilter", "SystemCallErrorNumber", "KeyringMode"),
    *("Nice", "CPUSchedulingPolicy", "CPUSchedulingPriority", "CPUAffinity", "NUMAPolicy", "NUMAMask"),
    *("IOSchedulingClass", "IOSchedulingPriority", "OOMScoreAdjust", "StandardOutput", "StandardError"),
    *("SELinuxContext", "AppArmorProfile", "SmackProcessLabel", "LoadCredential", "SetCredential"),
    *(f"Limit{name}" for name in ("NOFILE", "MEMLOCK", "CORE", "NPROC", "AS", "DATA", "STACK", "RSS", "FSIZE")),
    *(f"Limit{name}" for name in ("CPU", "LOCKS", "SIGPENDING", "MSGQUEUE", "NICE", "RTPRIO", "RTTIME")),
)
"""Settings that a process has from its start on. systemd changes all others, such as MemoryMax=, while it runs."""

KILL_MODE_PROCESS: Final = "process"
"""Of KillMode=: systemd ends the main process of a service, and what that has left may stay."""


class SystemdUnit:
    """A unit, by its name."""

    def __init__(self, name: str) -> None:
        self.name = name

    def show(self, *properties: str) -> dict[str, str] | None:
        """None: nobody answers."""
        lines = _systemctl("show", f"--property={','.join(properties)}", self.name)
        return None if lines is None else dict(line.split("=", 1) for line in lines if "=" in line)

    @property
    def has_kill_mode_process(self) -> bool:
        return (self.show("KillMode") or {}).get("KillMode") == KILL_MODE_PROCESS

    @property
    def is_restarting(self) -> bool:
        """Whether it is to start again as soon as it has stopped."""
        jobs = _systemctl("list-jobs", "--plain", "--no-legend", self.name) or []
        return any(line.split()[1:3] == [self.name, "restart"] for line in jobs)

    @property
    def has_job(self) -> bool | None:
        """Whether it starts or stops, or is to. None: nobody answers."""
        shown = self.show("Job")
        return None if shown is None else shown.get("Job", "") not in ("", "0")

    def list_pids(self) -> list[int]:
        """All that are in it, if this one is."""
        if _own_cgroup().rpartition("/")[2] != self.name:
            return []
        for root in ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"):
            try:
                return [int(pid) for pid in Path(f"{root}{_own_cgroup()}/cgroup.procs").read_text().split()]
            except OSError:
                continue
        return []

    def kill_leftovers(self, timeout_s: float) -> None:
        """What an earlier start of the service has left, as long as nobody else looks after it."""
        until = time.monotonic() + timeout_s
        spared = {os.getpid()}
        while (others := set(self.list_pids()) - spared) and time.monotonic() < until:
            for pid in others:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
                except PermissionError:  # another user's, as what ExecStartPre=+ has left
                    spared.add(pid)
            time.sleep(0.05)


def find_own_unit(environ: Mapping[str, str]) -> SystemdUnit | None:
    """The service whose main process this is; None: there is none that systemd has started."""
    name = _own_cgroup().rpartition("/")[2]
    started = "INVOCATION_ID" in environ and "NOTIFY_SOCKET" in environ
    return SystemdUnit(name) if started and name.endswith(".service") else None


def _own_cgroup() -> str:
    """The path of this process among systemd's control groups."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers in ("", "name=systemd") and path != "/":
            return path
    return ""


def _systemctl(*args: str) -> list[str] | None:
    try:
        told = subprocess.run(
            ["systemctl", *args],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=True,
            timeout=SYSTEMCTL_TIMEOUT_S,
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return told.stdout.splitlines()
