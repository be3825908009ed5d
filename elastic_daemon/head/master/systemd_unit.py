"""Queries the systemd unit that this process runs in, through `systemctl`, which needs no privileges for that."""

import os
import signal
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

SYSTEMCTL_TIMEOUT_S: Final = 3.0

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
"""Properties that apply only when a process starts. systemd changes the others, such as MemoryMax=, at runtime."""

KILL_MODE_PROCESS: Final = "process"
"""The KillMode= with which systemd kills only a service's main process."""


class SystemdUnit:
    def __init__(self, name: str) -> None:
        self.name = name

    def show(self, *properties: str) -> dict[str, str] | None:
        """Return the unit's properties, or None if systemd does not reply."""
        lines = _systemctl("show", f"--property={','.join(properties)}", self.name)
        return None if lines is None else dict(line.split("=", 1) for line in lines if "=" in line)

    @property
    def has_kill_mode_process(self) -> bool:
        return (self.show("KillMode") or {}).get("KillMode") == KILL_MODE_PROCESS

    @property
    def is_restarting(self) -> bool:
        """Whether a restart job is queued for the unit."""
        jobs = _systemctl("list-jobs", "--plain", "--no-legend", self.name) or []
        return any(line.split()[1:3] == [self.name, "restart"] for line in jobs)

    @property
    def has_job(self) -> bool | None:
        """Whether a start or stop job is queued or running, or None if systemd does not reply."""
        properties = self.show("Job")
        return None if properties is None else properties.get("Job", "") not in ("", "0")

    def list_pids(self) -> list[int]:
        """Return the pids in the unit's cgroup, provided that this process is one of them."""
        if _own_cgroup().rpartition("/")[2] != self.name:
            return []
        for root in ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"):
            try:
                return [int(pid) for pid in Path(f"{root}{_own_cgroup()}/cgroup.procs").read_text().split()]
            except OSError:
                continue
        return []

    def kill_leftovers(self, timeout_s: float) -> None:
        """Kill the processes left by an earlier start of the service."""
        deadline = time.monotonic() + timeout_s
        spared = {os.getpid()}
        while (others := set(self.list_pids()) - spared) and time.monotonic() < deadline:
            for pid in others:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
                except PermissionError:  # another user's process, for example from ExecStartPre=+
                    spared.add(pid)
            time.sleep(0.05)


def find_own_unit(environ: Mapping[str, str]) -> SystemdUnit | None:
    """Return the systemd service that started this process, if any."""
    name = _own_cgroup().rpartition("/")[2]
    started = "INVOCATION_ID" in environ and "NOTIFY_SOCKET" in environ
    return SystemdUnit(name) if started and name.endswith(".service") else None


def _own_cgroup() -> str:
    """Return this process's path in systemd's cgroup hierarchy."""
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers in ("", "name=systemd") and path != "/":
            return path
    return ""


def _systemctl(*args: str) -> list[str] | None:
    try:
        output = subprocess.check_output(
            ["systemctl", *args],
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            text=True,
            timeout=SYSTEMCTL_TIMEOUT_S,
        )
    except (OSError, subprocess.SubprocessError):
        return None
    return output.splitlines()
