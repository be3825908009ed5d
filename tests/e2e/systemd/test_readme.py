"""The README's systemd steps start every unit at the first attempt. The tests share one container and run in order."""

from collections.abc import Iterator

import pytest

from tests.e2e.cluster import assert_correct_output
from tests.e2e.service_manager import wait_until
from tests.e2e.systemd_container import DAEMON, SystemdContainer, require_systemd
from tests.support.wheel import readme_block

pytestmark = pytest.mark.e2e

WATCHDOG = "elastic-watchdog.service"


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdContainer]:
    require_systemd()
    with SystemdContainer(tmp_path_factory.mktemp("booted"), installed=False) as booted:
        yield booted


def assert_clean_start(machine: SystemdContainer) -> None:
    with machine.network():
        assert_correct_output(machine, max_tokens=5)
    wait_until(lambda: machine.control("/health")["watchdog"]["state"] == "alive", 60, "the watchdog has connected")
    assert machine.control("/health")["status"] == "ok"
    assert machine.run("systemctl", "--failed", "--no-legend") == ""
    units = machine.run("systemctl", "list-units", "--all", "--plain", "--no-legend", "elastic-*.service")
    restarts = {line.split()[0]: machine.show("NRestarts", line.split()[0]) for line in units.splitlines()}
    assert restarts.keys() >= {DAEMON, WATCHDOG} and set(restarts.values()) == {"0"}, restarts
    assert "nvml_failed" not in machine.journal("--unit", WATCHDOG)


def test_steps_leave_no_failed_unit_and_no_restart(machine: SystemdContainer) -> None:
    """The container has no network, so VENV names an existing environment. test_wheel.py builds a real one."""
    steps = "\n".join(readme_block("systemctl enable"))
    machine.run("env", "--chdir=/opt/source", "VENV=/opt/venv", "bash", "-ec", steps, timeout_s=400)
    assert_clean_start(machine)
    assert machine.run("stat", "--format=%G", "/etc/elastic-daemon/api-keys").strip() == "elastic-daemon"


def test_watchdog_waits_for_the_daemon_after_a_reboot(machine: SystemdContainer) -> None:
    """A reboot empties /run, and keeps the watchdog's state, which names the previous simulated GPUs."""
    machine.run("systemctl", "stop", DAEMON, WATCHDOG)
    machine.run("rm", "-r", "/run/elastic-daemon")
    machine.run("systemctl", "start", WATCHDOG)
    machine.run("elastic-watchdog", "status")
    machine.run("systemctl", "start", DAEMON, timeout_s=400)
    assert_clean_start(machine)
    machine.run("elastic-watchdog", "simulate", "lose", "--gpu", "1")
    wait_until(lambda: machine.control("/health")["status"] == "degraded", 60, "the GPU's rank is excluded")
