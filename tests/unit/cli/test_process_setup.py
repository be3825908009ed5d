"""What shells and containers leave a process with, and what `serve` makes of it."""

from __future__ import annotations

import os
import pwd
import resource
import site
import subprocess
import sys
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from elastic_daemon.cli import process_setup
from elastic_daemon.cli.process_setup import ensure_home, require_pidfd, warn_if_loopback_in_container
from elastic_daemon.errors import StartError
from elastic_daemon.process.launcher import fallback_home_env, warn_if_no_home
from elastic_daemon.process.runtime_files import FALLBACK_HOME
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from watchdog.cli import make_parser
from watchdog.policy.state import default_state_dir
from watchdog.system import linux
from watchdog.system.runtime_dir import default_runtime_dir


@pytest.fixture
def stranger(clean_environment: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """A user that no file knows, without a home."""

    def unknown(uid: int) -> None:
        raise KeyError(uid)

    clean_environment.setattr(pwd, "getpwuid", unknown)
    for name in ("HOME", "XDG_STATE_HOME", "STATE_DIRECTORY"):
        clean_environment.delenv(name, raising=False)
    with pytest.raises(RuntimeError):
        Path.home()
    return clean_environment


def test_open_files_up_to_the_hard_limit() -> None:
    script = (
        "import resource as r; from elastic_daemon.cli.process_setup import raise_file_limit; "
        "r.setrlimit(r.RLIMIT_NOFILE, (64, r.getrlimit(r.RLIMIT_NOFILE)[1])); raise_file_limit(); "
        "print(*r.getrlimit(r.RLIMIT_NOFILE))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert done.stdout.split() == [str(hard)] * 2


def test_without_a_home(stranger: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Both programs start, and keep their state in one place."""
    assert make_parser().parse_args(["run"]).state_dir is None
    alone = default_state_dir(tmp_path)
    assert alone == tmp_path / "state" / "elastic-daemon"
    settings = Settings(device="cuda", runtime_dir=tmp_path)  # type: ignore[arg-type]
    assert settings.effective_state_dir == alone
    stranger.setenv("HOME", "x")
    stranger.setenv("XDG_STATE_HOME", "x")  # so that both are as before in the end
    for name in ("HOME", "XDG_STATE_HOME"):
        stranger.delenv(name)
    ensure_home(tmp_path)
    assert Path.home() == tmp_path / "scratch" / FALLBACK_HOME
    assert settings.effective_state_dir == default_state_dir(tmp_path) == alone


def test_a_home_that_cannot_be_written_to(clean_environment: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("XDG_STATE_HOME", "STATE_DIRECTORY"):
        clean_environment.delenv(name, raising=False)
    clean_environment.setenv("HOME", str(tmp_path / "home"))
    assert default_state_dir(tmp_path) == tmp_path / "home" / ".local" / "state" / "elastic-daemon"
    (tmp_path / "home").write_text("no directory")
    assert default_state_dir(tmp_path) == tmp_path / "state" / "elastic-daemon"
    before = os.environ["HOME"]
    ensure_home(tmp_path)
    assert os.environ["HOME"] == before, "models may be there"


@pytest.fixture
def home(clean_environment, tmp_path):
    clean_environment.setenv("HOME", str(tmp_path))
    for name in ("HF_HOME", "HF_HUB_CACHE", "HF_MODULES_CACHE", "XDG_CACHE_HOME"):
        clean_environment.delenv(name, raising=False)
    return tmp_path


def test_compilers_get_a_home_that_they_can_write_to_and_all_else_stays(clean_environment, home):
    assert fallback_home_env(Path("/spare")) == {}
    clean_environment.setattr(os, "access", lambda *_: False)  # root may write anywhere
    assert fallback_home_env(Path("/spare")) == {
        "HOME": "/spare",
        "HF_HOME": str(home / ".cache" / "huggingface"),
        "HF_MODULES_CACHE": "/spare/modules",
        "PYTHONUSERBASE": site.getuserbase(),
    }
    clean_environment.setenv("XDG_CACHE_HOME", "/cache")
    assert fallback_home_env(Path("/spare"))["HF_HOME"] == "/cache/huggingface"
    clean_environment.setenv("HF_HOME", "~/models")
    assert fallback_home_env(Path("/spare"))["HF_HOME"] == str(home / "models")


def test_a_volume_for_caches_is_kept(clean_environment, home):
    (cache := home / ".cache").mkdir()
    clean_environment.setattr(os, "access", lambda path, _: path == cache)
    found = fallback_home_env(Path("/spare"))
    assert (found["HOME"], found["XDG_CACHE_HOME"]) == ("/spare", str(cache)) and "HF_MODULES_CACHE" not in found
    clean_environment.setenv("XDG_CACHE_HOME", "/cache")
    assert "XDG_CACHE_HOME" not in fallback_home_env(Path("/spare"))


def test_no_model_goes_to_the_runtime_directory_without_a_word(clean_environment, home):
    with capture_logs() as logs:
        warn_if_no_home()
        clean_environment.setenv("HOME", str(home / "scratch" / FALLBACK_HOME))
        warn_if_no_home()
        clean_environment.setenv("HF_HOME", "/models")
        warn_if_no_home()
    assert [line["event"] for line in logs] == ["no_home"]


def test_a_kernel_without_pidfd_is_refused_with_the_reason(monkeypatch):
    require_pidfd()
    monkeypatch.setattr(linux, "_PIDFD_OPEN", 9999)
    with pytest.raises(StartError, match=r"not implemented.*Linux 5\.3"):
        require_pidfd()


def test_no_temporary_directory(clean_environment: pytest.MonkeyPatch) -> None:
    """With --runtime-dir none is needed."""

    def none() -> str:
        raise FileNotFoundError

    clean_environment.setattr("tempfile.gettempdir", none)
    assert default_runtime_dir().parent == Path("/tmp")


def test_signals_that_a_parent_has_ignored_or_blocked():
    script = (
        "import signal as s, subprocess; from elastic_daemon.cli.process_setup import reset_signals; "
        "s.signal(s.SIGCHLD, s.SIG_IGN); s.pthread_sigmask(s.SIG_BLOCK, {s.SIGALRM, s.SIGTERM}); reset_signals(); "
        "print(subprocess.call('false'), *(one.name for one in s.pthread_sigmask(s.SIG_BLOCK, ())))"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["1", "SIGTERM"]


@pytest.mark.parametrize(
    ("in_docker", "environ", "warns"),
    [
        (False, {}, False),
        (True, {}, True),
        (False, {"KUBERNETES_SERVICE_HOST": "cluster"}, True),
        (True, {"ELASTIC_HOST": "127.0.0.1"}, False),
        (True, {"ELASTIC_HOST": "0.0.0.0"}, False),
    ],
)
def test_a_container_that_nobody_reaches_is_told_of_host(
    in_docker: bool, environ: dict[str, str], warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_setup, "CONTAINER_FILES", (tmp_path,) if in_docker else ())
    with capture_logs() as logs:
        warn_if_loopback_in_container(SettingsSources({}, environ).load().settings, environ)
    assert [line["event"] for line in logs] == ["loopback_in_container"] * warns
