"""The changelog's step for a running daemon of the last release, after this version has been installed."""

import pytest

from tests.e2e.cluster import assert_correct_output
from tests.e2e.systemd_container import DAEMON, SystemdContainer, require_systemd
from tests.support import released

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_stop_and_start_keeps_the_state(tmp_path):
    require_systemd()
    released.unpack_release(tmp_path / "stage/opt/release")
    with SystemdContainer(tmp_path) as machine:
        [path_file] = machine.path("/opt/venv/lib").glob("*/site-packages/daemon.pth")
        current = path_file.read_text()
        path_file.write_text("/opt/release\n" + current)
        assert machine.run("elastic-daemon", "--version").split()[-1] == released.VERSION
        machine.run("systemctl", "start", DAEMON)
        machine.run("elastic-daemon", "scale", "1")
        before = machine.ranks()

        path_file.write_text(current)
        machine.run("systemctl", "stop", DAEMON)
        machine.run("systemctl", "start", DAEMON)

        assert machine.show("ActiveState") == "active" and machine.show("NRestarts") == "0"
        assert machine.control("/health")["data_parallel_size"]["target"] == 1
        assert len(before) == 1 and not set(before) & set(machine.ranks())
        with machine.network():
            assert_correct_output(machine, max_tokens=5)
