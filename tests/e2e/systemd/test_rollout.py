"""The procedures of docs/upgrade.md under a real systemd, while clients stream through elastic-gateway.service."""

import os
import signal
from types import SimpleNamespace

import httpx
import pytest

from tests.e2e.cluster import under_load
from tests.e2e.service_manager import wait_until
from tests.e2e.systemd_container import AGENT, DAEMON, GATEWAY, SETTINGS, SystemdContainer, require_systemd
from tests.support.certificates import make_hosts_key
from tests.support.documents import commands
from tests.support.gateway import KEY

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

CONFIG = "/etc/elastic-daemon"
CLIENTS = SimpleNamespace(url="http://127.0.0.1:8080")
BEHIND_GATEWAY = f'{SETTINGS}gateway_key = "{CONFIG}/gateway-key"\n'
HEAD = f'{BEHIND_GATEWAY}local_ranks = 0\nhosts_listen = "127.0.0.1:7700"\nhosts_key = "{CONFIG}/hosts.pem"\n'
SECOND_DAEMON = "second-daemon.service"


@pytest.fixture
def machine(tmp_path):
    require_systemd()
    with SystemdContainer(tmp_path) as booted, booted.network():
        booted.path(f"{CONFIG}/gateway-key").write_text(KEY)
        make_hosts_key(booted.path(f"{CONFIG}/hosts.pem"))
        booted.run("systemd-tmpfiles", "--create", "/usr/local/lib/tmpfiles.d/elastic-daemon.conf")
        # A copy that a test can change.
        booted.run("sh", "-c", "mkdir /opt/installed && cd /opt/source && cp -a elastic_daemon watchdog /opt/installed")
        [path_file] = booted.path("/opt/venv/lib").glob("*/site-packages/daemon.pth")
        path_file.write_text("/opt/installed\n/opt/packages\n")
        yield booted
        print(booted.journal())  # shown if the test has failed


def wait_for_upstreams(count):
    def count_ready():
        lines = httpx.get(f"{CLIENTS.url}/metrics").text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("elastic_gateway_upstream_ready"))

    wait_until(lambda: count_ready() == count, 60, f"the gateway has {count} ready daemons")


def install_other_rank_code(machine):
    with machine.path("/opt/installed/elastic_daemon/rank/process.py").open("a") as module:
        module.write("# the next version\n")


def test_two_daemons_are_upgraded_in_turn(machine):
    machine.path(f"{CONFIG}/elastic-daemon.toml").write_text(BEHIND_GATEWAY)
    [copy_unit] = (command.line for command in commands() if command.line.startswith("sed -e 's/--watchdog"))
    machine.run("sh", "-c", copy_unit)
    with machine.path(f"{CONFIG}/gateway.env").open("a") as settings:
        settings.write("UPSTREAMS=http://127.0.0.1:8000 http://127.0.0.1:8002\n")
    machine.run("systemctl", "daemon-reload")
    machine.run("systemctl", "start", DAEMON, SECOND_DAEMON, GATEWAY, timeout_s=300)
    wait_for_upstreams(2)
    before = machine.processes().keys() | machine.processes(SECOND_DAEMON).keys()

    install_other_rank_code(machine)
    with under_load(CLIENTS, clients=4):
        for daemon in (DAEMON, SECOND_DAEMON):
            machine.run("systemctl", "restart", daemon, timeout_s=300)
            wait_for_upstreams(2)

    assert before.isdisjoint(machine.processes() | machine.processes(SECOND_DAEMON))
    machine.run("systemctl", "reload", GATEWAY)
    machine.run("systemctl", "stop", GATEWAY)
    assert machine.show("Result", GATEWAY) == "success" and not machine.processes(GATEWAY)


def test_a_restarted_head_adopts_only_ranks_with_its_code(machine):
    machine.path(f"{CONFIG}/elastic-daemon.toml").write_text(HEAD)
    with machine.path(f"{CONFIG}/agent.env").open("a") as settings:
        settings.write("FIRST_HOST=127.0.0.1:7700\nRANKS=2\nAGENT_FLAGS=--device cpu\n")
    machine.run("systemctl", "start", DAEMON, AGENT, GATEWAY, timeout_s=300)
    wait_for_upstreams(1)
    head, ranks = machine.processes().keys(), machine.ranks(AGENT)

    with under_load(CLIENTS, clients=4):
        machine.run("systemctl", "restart", DAEMON)
    assert head.isdisjoint(machine.processes()) and machine.ranks(AGENT) == ranks and len(ranks) == 2
    assert "request_moved" in machine.journal("--unit", GATEWAY), "streams did not delay the restart"
    assert not machine.events("unplanned_restart")

    with under_load(CLIENTS, clients=4):  # a second fault, while there is no head
        machine.run("systemctl", "restart", "--no-block", DAEMON)
        wait_until(lambda: machine.show("SubState") == "start", 60, "the next head is starting")
        os.kill(ranks[0], signal.SIGKILL)
        machine.run("systemctl", "start", DAEMON)
    assert ranks[1] in machine.ranks(AGENT)

    install_other_rank_code(machine)
    ranks = machine.ranks(AGENT)
    machine.run("systemctl", "restart", DAEMON, timeout_s=300)
    assert "restart_drains" in machine.journal("--unit", DAEMON)
    assert len(machine.ranks(AGENT)) == 2 and not set(ranks) & set(machine.ranks(AGENT))

    machine.run("systemctl", "stop", DAEMON)
    wait_until(lambda: not machine.ranks(AGENT), 30, "a stop frees the GPUs")
    assert machine.show("ActiveState", AGENT) == "active"
