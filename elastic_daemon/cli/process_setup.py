"""Normalizes the process state that `serve` and `agent` inherit from a shell, container or service manager."""

import errno
import os
import resource
import signal
import sys
from collections.abc import Mapping
from pathlib import Path

import structlog

from elastic_daemon.errors import StartError
from elastic_daemon.node.runtime.files import FALLBACK_HOME
from elastic_daemon.settings import environment
from elastic_daemon.settings.schema import Settings
from watchdog.system.linux import pidfd_open

log = structlog.get_logger(__name__)

LOG_ENV_VARS = ("ELASTIC_LOG_LEVEL", "ELASTIC_LOG_FORMAT")
CONTAINER_FILES = ("/.dockerenv", "/run/.containerenv")
"""Marker files of Docker and Podman. Kubernetes sets an environment variable instead."""


def export_log_settings(settings: Settings) -> None:
    """Put the log settings in the environment, where all daemon and watchdog processes read them."""
    os.environ["ELASTIC_LOG_LEVEL"] = settings.log_level
    if settings.log_format is not None:
        os.environ["ELASTIC_LOG_FORMAT"] = settings.log_format.value


def prepare_process(runtime_dir: Path) -> None:
    """Set up this process, and thereby its children. Raises StartError."""
    require_pidfd()
    ensure_home(runtime_dir)
    environment.set_private_umask()
    reset_signals()
    raise_file_limit()
    use_utf8_in_children()


def require_pidfd() -> None:
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError as error:
        if error.errno in (errno.ENOSYS, errno.EPERM):
            raise StartError(
                f"pidfd_open failed ({error.strerror}). The daemon needs it to monitor its processes: use Linux 5.3 "
                "or newer, and allow the call in any sandbox or seccomp filter"
            ) from error


def reset_signals() -> None:
    """Reset inherited signal state: an ignored SIGCHLD breaks waitpid, and a blocked SIGALRM breaks deadlines."""
    if signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def use_utf8_in_children() -> None:
    """torch reads its own files in the locale's encoding, and cannot be imported if that is ASCII."""
    if sys.getfilesystemencoding() == "ascii":
        os.environ["PYTHONUTF8"] = "1"


def raise_file_limit() -> None:
    """Raise the soft file descriptor limit (often 1024, for the sake of select()), since each client needs one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def ensure_home(runtime_dir: Path) -> None:
    """Set HOME for a container user without a passwd entry. Libraries would otherwise create a directory named `~`."""
    try:
        Path.home()
    except RuntimeError:
        from watchdog.policy.state import fallback_state_home

        runtime_dir = runtime_dir.absolute()
        os.environ["HOME"] = str(runtime_dir / "scratch" / FALLBACK_HOME)  # removed when the daemon exits
        os.environ.setdefault("XDG_STATE_HOME", str(fallback_state_home(runtime_dir)))


def warn_if_loopback_in_container(settings: Settings, environ: Mapping[str, str]) -> None:
    """Warn about the default `--host`: vLLM's container guides omit the flag, and probes would fail unexplained."""
    in_container = "KUBERNETES_SERVICE_HOST" in environ or any(map(os.path.exists, CONTAINER_FILES))
    if in_container and "host" not in settings.model_fields_set:
        log.warning(
            "loopback_in_container",
            reason=f"the daemon listens only on {settings.host}, which published ports and probes cannot reach",
            hint=f"use --host 0.0.0.0, the default of `vllm serve`, or --host {settings.host} to silence this warning",
        )
