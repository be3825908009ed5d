"""SIGTERM or SIGINT at each step of startup: status 0, no lock file, and a free port."""

import signal
import socket
import subprocess
import sys

import pytest

from tests.support.certificates import make_hosts_key

pytestmark = pytest.mark.long

PROGRAM = """
import os, sys
number, module, step = int(sys.argv.pop(1)), sys.argv.pop(1), sys.argv.pop(1)
sys.modules["torch"] = None  # slow to import, and not needed before the signal

def signal_at_step(event, arguments):
    global step
    if step and step.partition(" ")[0] == event and step.partition(" ")[2] in str(arguments[:2]):
        step = None
        os.kill(os.getpid(), number)

main = __import__(module, fromlist=["main"]).main
sys.addaudithook(signal_at_step)
main()
"""

STEPS = ("import pydantic", "open daemon.lock", "subprocess.Popen elastic_daemon.node.zygote.process")
"""Audit events, each with a part of its arguments."""


def run(number, module, step, *arguments):
    command = [sys.executable, "-c", PROGRAM, str(int(number)), module, step, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0 and "Traceback" not in result.stderr, result.stderr


@pytest.mark.parametrize(
    ("step", "number"), list(zip(STEPS, (signal.SIGTERM, signal.SIGINT, signal.SIGTERM), strict=True))
)
@pytest.mark.parametrize("command", ["serve", "agent"])
def test_signal_during_startup(clean_environment, socket_dir, command, step, number):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    with socket.socket() as head:
        head.bind(("127.0.0.1", 0))
        flags = ["--port", port]
        if command == "agent":
            key = make_hosts_key(socket_dir / "k.pem")
            flags = [f"127.0.0.1:{head.getsockname()[1]}", "--hosts-key", key, "--ports", port]
        run(number, "elastic_daemon.cli", step, command, *flags, "--runtime-dir", socket_dir / "run")
    assert not (socket_dir / "run").exists()
    socket.create_server(("127.0.0.1", port)).close()


def test_signal_during_startup_of_the_watchdog(socket_dir):
    directories = ("--runtime-dir", socket_dir, "--state-dir", socket_dir)
    run(signal.SIGTERM, "watchdog.cli", "import watchdog.service", "run", "--simulated", *directories)
