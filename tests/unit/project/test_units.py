"""The units as `make install` renders them: systemd-analyze accepts them, and they agree with the code.

tests/e2e/systemd/test_units.py starts them.
"""

import os
import re
import subprocess
from pathlib import Path
from string import Template

import pytest

from elastic_daemon.api.auth import make_auth_rules
from elastic_daemon.errors import ConfigError
from elastic_daemon.head.supervisor.links.systemd import EXIT_TIMEOUT_S
from elastic_daemon.settings.reference import reloadable_settings
from elastic_daemon.settings.schema import Device, Settings
from elastic_daemon.settings.sources import CONFIG_ENV_VAR, load_settings
from tests.support.command_parsers import parse_command
from tests.support.documents import ROOT
from tests.support.tools import require
from tests.unit.project.installation import environment, make
from watchdog.service import TICK_INTERVAL_S
from watchdog.system.logs import JOURNAL_SOCKET

pytestmark = pytest.mark.long

UNITS = ("elastic-daemon.service", "elastic-watchdog.service")
AGENT = "elastic-agent.service"
GATEWAY = "elastic-gateway.service"
RANK_SERVICES = (*UNITS, AGENT)
SERVICES = (*RANK_SERVICES, GATEWAY)
GPU_NODES = "elastic-gpu-nodes.service"
GPU_REPAIR = "elastic-gpu-repair@.service"
MAX_EXPOSURE = 2.5
KEY_FILES = {"api_key_file": "api-keys", "admin_key_file": "admin-key"}
CONFIGURATION = ("elastic-daemon.toml", "agent.env", "gateway.env", "secrets.env", *KEY_FILES.values())
"""Files that operators edit, which survive upgrades and uninstalls."""

service = pytest.mark.parametrize("name", SERVICES)


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A prefix after `make install`. It is the real prefix, because `systemd-analyze verify` checks that programs
    exist."""
    prefix = tmp_path_factory.mktemp("prefix")
    make("install", prefix, environment(tmp_path_factory.mktemp("venv")))
    return prefix


def path_of(installed: Path, name: str) -> Path:
    return installed / "lib" / "systemd" / "system" / name


def setting(installed: Path, name: str, key: str) -> list[str]:
    return re.findall(rf"^{key}=(.*)$", path_of(installed, name).read_text(), re.MULTILINE)


def seconds(span: str) -> int:
    match = re.fullmatch(r"(\d+)(s|min|h)", span)
    assert match is not None, span
    return int(match[1]) * {"s": 1, "min": 60, "h": 3600}[match[2]]


def test_systemd_analyze_accepts_the_units(installed: Path) -> None:
    require("systemd-analyze")
    run = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", *(str(path_of(installed, name)) for name in (*SERVICES, GPU_NODES))],
        env={**os.environ, "SYSTEMD_UNIT_PATH": f"{path_of(installed, UNITS[0]).parent}:"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert (run.returncode, run.stderr) == (0, "")


@pytest.mark.parametrize(
    ("name", "limit"), [*((name, MAX_EXPOSURE) for name in (*SERVICES, GPU_REPAIR)), (GPU_NODES, 5.0)]
)
def test_exposure_is_low(name: str, limit: float, installed: Path) -> None:
    require("systemd-analyze")
    run = subprocess.run(
        ["systemd-analyze", "security", "--offline=true", "--no-pager", str(path_of(installed, name))],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    found = re.search(r"Overall exposure level for \S+: ([\d.]+)", run.stdout)
    assert found is not None, run.stdout
    assert float(found[1]) <= limit, run.stdout


@service
def test_no_placeholder_is_left(name: str, installed: Path) -> None:
    assert not re.findall(r"^[^#].*@[A-Z]+@", path_of(installed, name).read_text(), re.MULTILINE)


@service
def test_the_program_of_a_unit_is_installed(name: str, installed: Path) -> None:
    [command] = setting(installed, name, "ExecStart")
    assert os.access(command.split()[0], os.X_OK)


@pytest.mark.parametrize(
    ("program", "module"), [("elastic-daemon", "elastic_daemon.cli"), ("elastic-watchdog", "watchdog.cli")]
)
def test_wrapper_uses_the_environment_and_completions_are_installed(program: str, module: str, installed: Path) -> None:
    """-I keeps user packages and the working directory off the path."""
    run = subprocess.run([installed / "bin" / program, "run", "two words"], capture_output=True, text=True, check=True)
    assert run.stdout == f"-I -m {module} run two words\n"
    for shell, path in {
        "bash": f"bash-completion/completions/{program}",
        "zsh": f"zsh/site-functions/_{program}",
        "fish": f"fish/vendor_completions.d/{program}.fish",
    }.items():
        assert (installed / "share" / path).read_text() == f"-I -m {module} completion {shell}\n"


@service
def test_documentation_of_a_unit_is_installed(name: str, installed: Path) -> None:
    [page] = setting(installed, name, "Documentation")
    assert Path(page.removeprefix("file://")).is_file()


def test_links_between_installed_pages_resolve(installed: Path) -> None:
    home = installed / "share" / "doc" / "elastic-daemon"
    pages = list(home.rglob("*.md"))
    assert {page.name for page in pages} == {
        "README.md",
        "CHANGELOG.md",
        *(page.name for page in (ROOT / "docs").rglob("*.md")),
    }
    links = [(page, link) for page in pages for link in re.findall(r"\]\(([^)\s#]+)[^)\s]*\)", page.read_text())]
    assert len(links) > 50
    assert not [(page, link) for page, link in links if "://" not in link and not (page.parent / link).exists()]
    assert (home / "deploy" / "prometheus" / "alerts.yml").is_file()


@service
def test_config_error_is_not_retried(name: str, installed: Path) -> None:
    assert setting(installed, name, "RestartPreventExitStatus") == ["2"]


@service
def test_journal_socket_is_reachable(installed: Path, name: str) -> None:
    """Otherwise events would be logged as plain text."""
    [families] = setting(installed, name, "RestrictAddressFamilies")
    assert "AF_UNIX" in families.split()
    calls = setting(installed, name, "SystemCallFilter")
    assert calls[0].split()[0] == "@system-service" and "~@privileged" in calls, "only @system-service includes sendto"
    assert JOURNAL_SOCKET.startswith("/run/")
    for hiding in ("InaccessiblePaths", "RootDirectory", "RootImage", "StandardError"):
        assert not setting(installed, name, hiding)
    for places in setting(installed, name, "TemporaryFileSystem"):
        assert not [place for place in places.split() if place.startswith("/run")]


def test_watchdog_and_device_nodes_start_before_the_ranks(installed: Path) -> None:
    drivers = {"nvidia-persistenced.service", "nvidia-fabricmanager.service", GPU_NODES}
    model = {"network-online.target", "remote-fs.target"}
    for name, after in zip(RANK_SERVICES, ({*model, "elastic-watchdog.service"}, set[str](), model), strict=True):
        assert set(" ".join(setting(installed, name, "After")).split()) == drivers | after
        assert GPU_NODES in " ".join(setting(installed, name, "Wants")).split(), "After= alone starts nothing"
    assert "network-online.target" in " ".join(setting(installed, UNITS[0], "Wants")).split()


def test_device_nodes_are_created_without_a_device_policy(installed: Path) -> None:
    """They must exist before the services start, whose device policies cover only existing devices."""
    text = path_of(installed, GPU_NODES).read_text()
    blocking = "Device|Private(Devices|Users)|Protect(Clock|KernelModules|KernelTunables)|ProcSubset|(Dynamic)?User"
    assert not re.findall(f"^({blocking})", text, re.MULTILINE)
    assert {"CAP_SYS_MODULE", "CAP_MKNOD"} <= set(
        *map(str.split, setting(installed, GPU_NODES, "CapabilityBoundingSet"))
    )
    assert setting(installed, GPU_NODES, "SystemCallFilter") == ["@system-service @module"]
    assert set(*map(str.split, setting(installed, GPU_NODES, "Before"))) == set(RANK_SERVICES)
    for name in RANK_SERVICES:
        assert setting(installed, name, "DevicePolicy") == ["closed"]
        assert "nvidia-modprobe" not in path_of(installed, name).read_text()


def test_device_nodes_of_all_gpus_are_created(installed: Path, tmp_path: Path) -> None:
    [program] = setting(installed, GPU_NODES, "ExecStart")
    run = subprocess.run([program, tmp_path], env={"PATH": "/usr/bin:/bin"}, capture_output=True, check=True)
    assert (run.stdout, run.stderr) == (b"", b""), "without nvidia-modprobe, the script does nothing"
    (modprobe := tmp_path / "nvidia-modprobe").write_text('#!/bin/sh\necho "$@"\n')
    modprobe.chmod(0o755)
    path = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    run = subprocess.run([program, tmp_path], env=path, capture_output=True, check=True)
    assert run.stdout.decode().splitlines() == ["-c 255", "-u -c 0"], "a driver without a GPU"
    for slot, minor in (("0000:1b:00.0", 0), ("0000:43:00.0", 1), ("0000:e4:00.0", 10)):
        (gpu := tmp_path / "driver/nvidia/gpus" / slot).mkdir(parents=True)
        (gpu / "information").write_text(f"Model: \t\t NVIDIA H200\nDevice Minor: \t {minor}\nGPU Excluded:\t No\n")
    run = subprocess.run([program, tmp_path], env=path, capture_output=True, check=True)
    assert run.stdout.decode().splitlines() == ["-c 255", "-u -c 0", "-c 0", "-c 1", "-c 10"]


@pytest.mark.parametrize("name", [UNITS[0], AGENT])
def test_start_rate_is_limited(name: str, installed: Path) -> None:
    """Starts that each run into their timeout must fit in the interval, or the limit would never be reached."""
    [interval], [burst] = (setting(installed, name, key) for key in ("StartLimitIntervalSec", "StartLimitBurst"))
    assert (seconds(interval), int(burst)) == (7200, 5)
    assert int(burst) * Settings().start_timeout < seconds(interval)
    assert setting(installed, name, "ExecStop") == ["+-/bin/systemctl reset-failed %n"], (
        "requested restarts must not count"
    )


def test_watchdog_is_always_restarted(installed: Path) -> None:
    assert setting(installed, UNITS[1], "StartLimitIntervalSec") == ["0"]
    assert seconds(*setting(installed, UNITS[1], "RestartSec")) >= 1, "or it would be a busy loop"


def test_watchdog_timeouts_allow_for_the_ping_intervals(installed: Path) -> None:
    [daemon], [watchdog] = (setting(installed, name, "WatchdogSec") for name in UNITS)
    assert seconds(daemon) >= 20
    assert seconds(watchdog) >= 20 * TICK_INTERVAL_S


def test_stop_timeout_covers_the_example_drain_time(installed: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("ELASTIC_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv(CONFIG_ENV_VAR, str(installed / "etc" / "elastic-daemon" / "elastic-daemon.toml"))
    settings = load_settings({})
    assert settings.device is Device.CUDA
    [limit] = setting(installed, UNITS[0], "TimeoutStopSec")
    assert settings.shutdown_timeout + EXIT_TIMEOUT_S <= seconds(limit)


def test_example_config_is_where_the_unit_looks(installed: Path) -> None:
    environment = setting(installed, UNITS[0], "Environment")
    assert f"{CONFIG_ENV_VAR}={installed}/etc/elastic-daemon/elastic-daemon.toml" in environment


def test_key_files_are_reloadable(installed: Path, tmp_path: Path, clean_environment: pytest.MonkeyPatch) -> None:
    """Enable the example's two key file lines. Variables in secrets.env would need a restart."""
    conf = installed / "etc" / "elastic-daemon"
    text = (conf / "elastic-daemon.toml").read_text()
    for name, key in KEY_FILES.items():
        assert (conf / key).stat().st_mode & 0o777 == 0o640
        assert f'#{name} = "{conf / key}"' in text
        assert name in reloadable_settings()
        text = text.replace(f"#{name} = ", f"{name} = ").replace(str(conf / key), str(tmp_path / key))
        (tmp_path / key).write_text((conf / key).read_text())
    (config := tmp_path / "elastic-daemon.toml").write_text(text)
    clean_environment.setenv(CONFIG_ENV_VAR, str(config))
    with pytest.raises(ConfigError, match=r"api-keys .*no key"):
        load_settings({})
    for key in KEY_FILES.values():
        with (tmp_path / key).open("a") as file:
            file.write(f"of-{key}\n")
    access = make_auth_rules(load_settings({}))
    assert (access.keys, access.admin_key) == (("of-api-keys",), "of-admin-key")
    assert "ELASTIC_" not in (conf / "secrets.env").read_text()


def test_agent_unit_passes_its_settings(installed: Path) -> None:
    """Expand the variables as systemd would, with a value for the one that the operator must set."""
    text = (installed / "etc" / "elastic-daemon" / "agent.env").read_text()
    given = dict(re.findall(r"^([A-Z_]+)=(.*)$", text, re.MULTILINE))
    assert given == {
        "FIRST_HOST": "",
        "HOSTS_KEY": f"{installed}/etc/elastic-daemon/hosts.pem",
        "RANKS": "1",
        "AGENT_FLAGS": "",
    }
    [command] = setting(installed, AGENT, "ExecStart")
    arguments = parse_command(Template(command).substitute(given, FIRST_HOST="10.0.0.1:7700", AGENT_FLAGS="--name b"))
    assert (arguments.command, arguments.first, arguments.ranks) == ("agent", "10.0.0.1:7700", 1)
    assert (str(arguments.hosts_key), arguments.name) == (given["HOSTS_KEY"], "b")


def test_gateway_runs_with_its_default_settings(installed: Path) -> None:
    [file] = setting(installed, GATEWAY, "EnvironmentFile")
    given = dict(re.findall(r"^(\w+)=(.*)$", Path(file).read_text(), re.MULTILINE))
    [command], [credential] = setting(installed, GATEWAY, "ExecStart"), setting(installed, GATEWAY, "LoadCredential")
    arguments = parse_command(Template(command).substitute(given))
    assert (arguments.command, arguments.urls) == ("gateway", ["http://127.0.0.1:8000"])
    assert str(arguments.gateway_key) == f"%d/{credential.partition(':')[0]}"


def test_agent_is_as_hardened_as_the_daemon(installed: Path) -> None:
    def hardening(name: str) -> set[str]:
        text = path_of(installed, name).read_text().partition("DevicePolicy=")[2]
        return {line for line in text.splitlines() if line and not line.startswith("#")}

    assert hardening(AGENT) == hardening(UNITS[0])
    assert len(hardening(AGENT)) > 25
    assert GPU_NODES in setting(installed, AGENT, "Wants")[0].split()
    assert setting(installed, AGENT, "RuntimeDirectory") == ["elastic-agent"], "a machine may have both"


def test_directory_and_key_permissions(installed: Path) -> None:
    lines = (installed / "lib" / "tmpfiles.d" / "elastic-daemon.conf").read_text().splitlines()
    assert [line for line in lines if not line.startswith("#")] == [
        *(
            f"d /{place}/elastic-daemon 0700 elastic-daemon elastic-daemon -"
            for place in ("run", "var/lib", "var/cache")
        ),
        *(f"z {installed}/etc/elastic-daemon/{key} 0640 root elastic-daemon -" for key in KEY_FILES.values()),
        f"z {installed}/etc/elastic-daemon/hosts.pem 0640 root elastic-daemon -",
        f"z {installed}/etc/elastic-daemon/gateway-key 0640 root elastic-daemon -",
    ]


@pytest.mark.parametrize("answer", ["exit 1", "echo /root/.pyenv/bin/python", "echo /home/a/.local/bin/python"])
def test_python_that_the_services_cannot_run_is_refused(tmp_path: Path, answer: str) -> None:
    (python := tmp_path / "python").write_text(f"#!/bin/sh\n{answer}\n")
    python.chmod(0o755)
    with pytest.raises(subprocess.CalledProcessError) as failure:
        make("install", tmp_path / "prefix", tmp_path, VENV="", PYTHON=str(python))
    assert "PYTHON=" in failure.value.stderr
    assert not (tmp_path / "prefix").exists()


def test_uninstall_keeps_the_configuration(tmp_path: Path, installed: Path) -> None:
    """Install into DESTDIR as packagers do: the machine is untouched, and no file refers to DESTDIR."""
    stage, venv = tmp_path / "stage", environment(tmp_path / "venv")
    make("install", Path("/opt/elastic"), venv, DESTDIR=str(stage), SYSCONFDIR="/etc")
    files = {str(path.relative_to(stage)) for path in stage.rglob("*") if path.is_file()}
    below = "opt/elastic"
    configuration = {f"etc/elastic-daemon/{name}" for name in CONFIGURATION}
    assert files >= configuration | {
        f"{below}/bin/elastic-daemon",
        f"{below}/bin/elastic-watchdog",
        f"{below}/lib/systemd/system/elastic-daemon.service",
        f"{below}/lib/systemd/system/elastic-watchdog.service",
        f"{below}/lib/systemd/system/{AGENT}",
        f"{below}/lib/systemd/system/{GPU_NODES}",
        f"{below}/lib/elastic-daemon/make-gpu-nodes",
        f"{below}/lib/systemd/system-preset/80-elastic-daemon.preset",
        f"{below}/lib/sysusers.d/elastic-daemon.conf",
        f"{below}/lib/tmpfiles.d/elastic-daemon.conf",
    }
    assert not [file for file in files if str(stage).encode() in (stage / file).read_bytes()]
    secrets = stage / "etc/elastic-daemon/secrets.env"
    assert secrets.stat().st_mode & 0o777 == 0o600

    for file in configuration:
        (stage / file).write_text("port = 1\n")
    (stale := stage / below / "share/doc/elastic-daemon/docs/of-another-version.md").touch()
    make("install", Path("/opt/elastic"), venv, DESTDIR=str(stage), SYSCONFDIR="/etc")
    assert {(stage / file).read_text() for file in configuration} == {"port = 1\n"}, (
        "an upgrade must keep the configuration"
    )
    assert not stale.exists()

    make("uninstall", Path("/opt/elastic"), venv, DESTDIR=str(stage), SYSCONFDIR="/etc")
    left = {str(path.relative_to(stage)) for path in stage.rglob("*") if path.is_file()}
    assert left == configuration
