"""What `serve` makes of the process that it starts in: shells, containers and service managers leave it odd things."""

from __future__ import annotations

import errno
import os
import resource
import signal
from collections.abc import Mapping
from pathlib import Path

import structlog

from elastic_daemon.errors import StartError, watchdog_conflict_error
from elastic_daemon.process.runtime_files import FALLBACK_HOME
from elastic_daemon.settings import environment
from elastic_daemon.settings.schema import Settings

log = structlog.get_logger(__name__)

CONTAINER_FILES = ("/.dockerenv", "/run/.containerenv")
"""Docker and Podman leave them. Kubernetes leaves a variable."""


def prepare_process(runtime_dir: Path) -> None:
    """For this process and all its children. Raises StartError."""
    try:
        require_pidfd()
        ensure_home(runtime_dir)
    except ImportError as error:
        raise watchdog_conflict_error(error) from error
    environment.set_private_umask()
    reset_signals()
    raise_file_limit()


def require_pidfd() -> None:
    from watchdog.system.linux import pidfd_open

    try:
        os.close(pidfd_open(os.getpid()))
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM):
            raise StartError(
                f"the daemon follows its processes by pidfd_open, which fails here ({error.strerror}): it needs "
                "Linux 5.3 or newer, and no sandbox or seccomp filter that lacks this call"
            ) from error


def reset_signals() -> None:
    """Both are inherited. Nobody could wait for a child where SIGCHLD is ignored, nor have a deadline by SIGALRM."""
    if signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    waiting = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP}  # for the handlers of an heir
    signal.pthread_sigmask(signal.SIG_UNBLOCK, signal.valid_signals() - waiting)


def raise_file_limit() -> None:
    """Each client takes a descriptor. The soft limit, 1024 in most shells, protects programs that use select()."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def ensure_home(runtime_dir: Path) -> None:
    """Containers may run as a user that no file knows. Libraries would then write to a folder of the name `~`."""
    try:
        Path.home()
    except RuntimeError:
        from watchdog.policy.state import fallback_state_home

        runtime_dir = runtime_dir.absolute()
        os.environ["HOME"] = str(runtime_dir / "scratch" / FALLBACK_HOME)  # goes with the daemon
        os.environ.setdefault("XDG_STATE_HOME", str(fallback_state_home(runtime_dir)))


def warn_if_loopback_in_container(settings: Settings, environ: Mapping[str, str]) -> None:
    """vLLM's guides for containers give no `--host`. Their ports and probes would find nobody, and nobody say why."""
    contained = "KUBERNETES_SERVICE_HOST" in environ or any(map(os.path.exists, CONTAINER_FILES))
    if contained and "host" not in settings.model_fields_set:
        log.warning(
            "loopback_in_container",
            reason=f"the daemon listens on {settings.host} alone, which published ports and probes do not reach",
            hint=f"give --host 0.0.0.0, which is the default of `vllm serve`, or --host {settings.host} to keep it so",
        )
