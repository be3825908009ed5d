"""Tests how `serve` normalizes the process state that it inherits from shells and containers."""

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
from elastic_daemon.node.processes.launcher import fallback_home_env, warn_if_no_home
from elastic_daemon.node.runtime.files import FALLBACK_HOME
from elastic_daemon.settings.schema import Settings
from elastic_daemon.settings.sources import SettingsSources
from watchdog.cli import make_parser
from watchdog.policy.state import default_state_dir
from watchdog.system import linux
from watchdog.system.runtime_dir import default_runtime_dir


@pytest.fixture
def unknown_user(clean_environment: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Simulate a user without a passwd entry or home directory."""

    def getpwuid(uid: int) -> None:
        raise KeyError(uid)

    clean_environment.setattr(pwd, "getpwuid", getpwuid)
    for name in ("HOME", "XDG_STATE_HOME", "STATE_DIRECTORY"):
        clean_environment.delenv(name, raising=False)
    with pytest.raises(RuntimeError):
        Path.home()
    return clean_environment


def test_file_limit_is_raised_to_the_hard_limit() -> None:
    script = (
        "import resource as r; from elastic_daemon.cli.process_setup import raise_file_limit; "
        "r.setrlimit(r.RLIMIT_NOFILE, (64, r.getrlimit(r.RLIMIT_NOFILE)[1])); raise_file_limit(); "
        "print(*r.getrlimit(r.RLIMIT_NOFILE))"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert result.stdout.split() == [str(hard)] * 2


def test_state_dir_without_home(unknown_user: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The daemon and the watchdog agree on one state directory."""
    assert make_parser().parse_args(["run"]).state_dir is None
    state_dir = default_state_dir(tmp_path)
    assert state_dir == tmp_path / "state" / "elastic-daemon"
    settings = Settings(device="cuda", runtime_dir=tmp_path)  # type: ignore[arg-type]
    assert settings.effective_state_dir == state_dir
    unknown_user.setenv("HOME", "x")
    unknown_user.setenv("XDG_STATE_HOME", "x")  # so that monkeypatch restores both
    for name in ("HOME", "XDG_STATE_HOME"):
        unknown_user.delenv(name)
    ensure_home(tmp_path)
    assert Path.home() == tmp_path / "scratch" / FALLBACK_HOME
    assert settings.effective_state_dir == default_state_dir(tmp_path) == state_dir


def test_unwritable_home(clean_environment: pytest.MonkeyPatch, tmp_path: Path) -> None:
    for name in ("XDG_STATE_HOME", "STATE_DIRECTORY"):
        clean_environment.delenv(name, raising=False)
    clean_environment.setenv("HOME", str(tmp_path / "home"))
    assert default_state_dir(tmp_path) == tmp_path / "home" / ".local" / "state" / "elastic-daemon"
    (tmp_path / "home").write_text("no directory")
    assert default_state_dir(tmp_path) == tmp_path / "state" / "elastic-daemon"
    before = os.environ["HOME"]
    ensure_home(tmp_path)
    assert os.environ["HOME"] == before, "the home directory may hold models"


@pytest.fixture
def home(clean_environment, tmp_path):
    clean_environment.setenv("HOME", str(tmp_path))
    for name in ("HF_HOME", "HF_HUB_CACHE", "HF_MODULES_CACHE", "XDG_CACHE_HOME"):
        clean_environment.delenv(name, raising=False)
    return tmp_path


def test_fallback_home_preserves_other_locations(clean_environment, home):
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


def test_code_of_a_model_is_not_copied_to_a_read_only_volume(clean_environment, home):
    (volume := home / "models").mkdir()
    clean_environment.setenv("HF_HOME", str(volume / "huggingface"))
    clean_environment.setattr(os, "access", lambda path, _: path != volume)
    assert fallback_home_env(Path("/spare")) == {"HF_MODULES_CACHE": "/spare/modules"}


def test_writable_cache_volume_is_kept(clean_environment, home):
    (cache := home / ".cache").mkdir()
    clean_environment.setattr(os, "access", lambda path, _: path == cache)
    env = fallback_home_env(Path("/spare"))
    assert (env["HOME"], env["XDG_CACHE_HOME"]) == ("/spare", str(cache)) and "HF_MODULES_CACHE" not in env
    clean_environment.setenv("XDG_CACHE_HOME", "/cache")
    assert "XDG_CACHE_HOME" not in fallback_home_env(Path("/spare"))


def test_warns_if_models_would_download_to_the_runtime_directory(clean_environment, home):
    with capture_logs() as logs:
        warn_if_no_home()
        clean_environment.setenv("HOME", str(home / "scratch" / FALLBACK_HOME))
        warn_if_no_home()
        clean_environment.setenv("HF_HOME", "/models")
        warn_if_no_home()
    assert [entry["event"] for entry in logs] == ["no_home"]


def test_kernel_without_pidfd_is_rejected(monkeypatch):
    require_pidfd()
    monkeypatch.setattr(linux, "_PIDFD_OPEN", 9999)
    with pytest.raises(StartError, match=r"not implemented.*Linux 5\.3"):
        require_pidfd()


def test_no_temporary_directory(clean_environment: pytest.MonkeyPatch) -> None:
    """None is needed with --runtime-dir."""

    def no_tempdir() -> str:
        raise FileNotFoundError

    clean_environment.setattr("tempfile.gettempdir", no_tempdir)
    clean_environment.delenv("TMPDIR", raising=False)
    assert default_runtime_dir().parent == Path("/tmp")


def test_ignored_and_blocked_signals_are_reset():
    script = (
        "import signal as s, subprocess; from elastic_daemon.cli.process_setup import reset_signals; "
        "s.signal(s.SIGCHLD, s.SIG_IGN); s.pthread_sigmask(s.SIG_BLOCK, {s.SIGALRM, s.SIGTERM}); reset_signals(); "
        "print(subprocess.call('false'), *(sig.name for sig in s.pthread_sigmask(s.SIG_BLOCK, ())))"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert result.stdout.split() == ["1"]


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
def test_container_with_default_host_warns(
    in_docker: bool, environ: dict[str, str], warns: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process_setup, "CONTAINER_FILES", (tmp_path,) if in_docker else ())
    with capture_logs() as logs:
        warn_if_loopback_in_container(SettingsSources({}, environ).load().settings, environ)
    assert [entry["event"] for entry in logs] == ["loopback_in_container"] * warns


@pytest.mark.parametrize(("encoding", "expected"), [("ascii", "1"), ("utf-8", "0")])
def test_children_use_utf8_in_an_ascii_locale(monkeypatch, encoding, expected):
    monkeypatch.setenv("PYTHONUTF8", "0")
    monkeypatch.setattr("sys.getfilesystemencoding", lambda: encoding)
    process_setup.use_utf8_in_children()
    assert os.environ["PYTHONUTF8"] == expected
