"""The units from `make install`, run by a real systemd in a container.

The tests share one container and run in order.
"""

from collections.abc import Iterator

import pytest

from tests.e2e.cluster import assert_correct_output
from tests.e2e.service_manager import wait_until
from tests.e2e.systemd_container import DAEMON, SystemdContainer, require_systemd
from tests.support.messages import numbers_in

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SystemdContainer]:
    require_systemd()
    with SystemdContainer(tmp_path_factory.mktemp("booted")) as booted:
        yield booted


def test_device_nodes_are_created_from_inside_the_sandbox(machine: SystemdContainer) -> None:
    """The container cannot load modules, so tests/unit/project/test_units.py checks the settings for that."""
    modprobe = machine.path("/usr/local/bin/nvidia-modprobe")
    modprobe.write_text(
        "#!/bin/sh -e\nrm -f /dev/node\nmknod /dev/node c 1 3\nchown 1:1 /dev/node\nchmod 666 /dev/node\n"
    )
    modprobe.chmod(0o755)
    machine.run("systemctl", "start", "elastic-gpu-nodes.service")
    modprobe.unlink()
    assert machine.run("stat", "--format=%A %u", "/dev/node").split() == ["crw-rw-rw-", "1"]


def test_start_returns_once_requests_are_served(machine: SystemdContainer) -> None:
    machine.run("systemctl", "start", DAEMON)
    with machine.network():
        assert_correct_output(machine, max_tokens=5)
    assert machine.show("ActiveState") == "active"
    assert machine.show("ActiveState", "elastic-watchdog.service") == "active"
    wait_until(lambda: sorted(numbers_in(machine.show("StatusText"))) == [1, 2, 2], 10, "epoch 1, 2 of 2 ranks")
    assert len(machine.ranks()) == 2
    segments = machine.run("sh", "-c", "ls /run/elastic-daemon/scratch/kv-pool/*.kv")
    assert len(segments.split()) == 2, "the KV pool works in the sandbox"


def test_root_can_break_and_replace_a_gpu_of_the_service(machine: SystemdContainer) -> None:
    def status() -> str:
        return machine.control("/health")["status"]

    wait_until(lambda: machine.control("/health")["watchdog"]["state"] == "alive", 60, "the watchdog has connected")
    machine.run("elastic-watchdog", "simulate", "lose", "--gpu", "1")
    wait_until(lambda: status() == "degraded", 60, "the GPU's rank is excluded")
    machine.run("elastic-watchdog", "simulate", "replace", "--gpu", "1")
    wait_until(lambda: status() == "ok", 120, "the rank has rejoined")


def test_reload_returns_once_it_is_complete(machine: SystemdContainer) -> None:
    before = machine.processes()
    machine.run("systemctl", "reload", DAEMON)
    assert len(machine.events("reloaded")) == 1
    assert machine.processes() == before


def test_reload_of_invalid_settings_fails(machine: SystemdContainer) -> None:
    before, settings = machine.processes(), machine.path("/etc/elastic-daemon/elastic-daemon.toml")
    settings.write_text((valid := settings.read_text()) + "hold_timeout = never\n")
    assert machine.try_run("systemctl", "reload", DAEMON).returncode != 0
    settings.write_text(valid)
    assert machine.processes() == before and machine.show("ActiveState") == "active"


def test_restart_finishes_running_requests_and_replaces_every_process(machine: SystemdContainer) -> None:
    before = machine.processes()
    with machine.network():
        assert_correct_output(machine, during=lambda: machine.run("systemctl", "restart", DAEMON))
    assert not before.keys() & machine.processes().keys()
    assert (machine.show("ActiveState"), machine.show("NRestarts")) == ("active", "0")
    assert not machine.events("unplanned_restart")


def test_killed_daemon_is_restarted(machine: SystemdContainer) -> None:
    before = machine.processes()
    machine.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", DAEMON)
    wait_until(lambda: machine.show("NRestarts") == "1" and machine.show("ActiveState") == "active", 120, "a restart")
    assert not before.keys() & machine.processes().keys()
    with machine.network():
        assert_correct_output(machine, max_tokens=5)


def test_stop_leaves_no_process(machine: SystemdContainer) -> None:
    machine.run("systemctl", "stop", DAEMON)
    assert machine.show("Result") == "success"
    assert not machine.processes()
