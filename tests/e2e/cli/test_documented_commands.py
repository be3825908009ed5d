"""The commands in the manual work against a real daemon."""

import os
import pty
import re
import select
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.models.published_models import MODELS
from tests.e2e.cluster import Cluster
from tests.support.documented_commands import DEPLOYMENT_COMMANDS, FOLLOW_COMMANDS, WATCHDOG_COMMANDS
from tests.support.documents import DOCS, ROOT
from tests.support.tools import have, require
from watchdog.simulator import create
from watchdog.status import STATUS_FILE_NAME as STATUS_NAME

pytestmark = pytest.mark.e2e

URL = "http://127.0.0.1:8000"
SMALL_DRILL = "--streams 2 --tokens 40"
"""Replaces the documented sizes, which would only take longer."""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A dedicated daemon, because the commands change its state."""
    with Cluster(tmp_path_factory.mktemp("doc") / "run", env={"ELASTIC_RESTORE": "auto"}) as running:
        yield running


class Shell:
    """A reader's shell: a home directory with a model, settings and completion directories."""

    def __init__(self, home: Path, cluster: Cluster) -> None:
        self.home, self._cluster = home, cluster
        self._gpus = [row["gpu"] for row in cluster.health()["ranks"]]
        (home / "model").symlink_to(BUNDLED_MODEL)
        completions = ".local/share/bash-completion/completions", ".zfunc", ".config/fish/completions"
        for directory in (*completions, "elastic-daemon"):
            (home / directory).mkdir(parents=True)
        for name in ("elastic-daemon.toml", "settings.toml"):
            (home / name).write_text("survive_losses = 2\n")
        (home / "elastic-daemon" / "signals.toml").write_text('version = 1\n[xid.79]\nclass = "suspect"\n')

    def localize(self, line: str) -> str:
        """Substitute the test's addresses, GPUs and paths in a command, and drop jq if it is not installed."""
        for pattern, replacement in (
            (r"http://(127\.0\.0\.1|10\.0\.0\.\d):8000", self._cluster.url),
            (r"GPU-5d0a1f6c\S*", self._gpus[2]),
            (r"GPU-1c5bf4a2\S*", self._gpus[1]),
            (r"/run/elastic-daemon", str(self._cluster.runtime_dir)),
            (r"/etc/", f"{self.home}/"),
            (r"=…", "=key"),
            (r"--streams 4 --tokens 400", SMALL_DRILL),
            (r"scale 6", "scale 4"),
            (r"--streams 32( --tokens 500 --at 2s)?", lambda found: SMALL_DRILL + (" --at 0.1s" if found[1] else "")),
            (r"drill( --url \S+)?$", r"\g<0> --tokens 60"),
            (r"--json > drill.json", f"--json {SMALL_DRILL} > drill.json"),
        ):
            line = re.sub(pattern, replacement, line)
        return line if " | jq" not in line or have("jq") else line.partition(" | jq")[0]

    def environment(self, runtime_dir: Path | None = None) -> dict[str, str]:
        path = f"{ROOT / '.venv' / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        overrides = {"PATH": path, "HOME": str(self.home), "TERM": "xterm"}
        overrides |= {"RUNTIME_DIRECTORY": str(runtime_dir or self._cluster.runtime_dir)}
        return {**os.environ, **overrides, "PYTHONPATH": f"{ROOT}:{os.environ.get('PYTHONPATH', '')}"}


@pytest.fixture(scope="module")
def shell(deployment: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Shell:
    return Shell(tmp_path_factory.mktemp("home"), deployment)


@pytest.mark.parametrize(
    "number", range(len(DEPLOYMENT_COMMANDS)), ids=lambda number: f"{number}-{DEPLOYMENT_COMMANDS[number][:50]}"
)
def test_command_succeeds(number: int, deployment: Cluster, shell: Shell) -> None:
    """Commands run in order, and the group is restored after each one that removes a rank."""
    line = DEPLOYMENT_COMMANDS[number]
    if line.startswith(("curl", "openssl")):
        require(line.split()[0])
    if " plan ./model " in line:  # tiny-moe has too few heads and too short a context for these layouts
        line = line.replace(
            "./model", str(MODELS["Qwen/Qwen3-Coder-480B-A35B-Instruct-FP8"].write(shell.home / "large"))
        )
    result = subprocess.run(
        ["bash", "-o", "pipefail", "-c", shell.localize(line)],
        cwd=shell.home,
        env=shell.environment(),
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert not re.search(r'"error":\s*\{', result.stdout), result.stdout  # curl exits with 0 on HTTP errors.
    if re.search("drill|release 2|no-wait", line):
        deployment.wait_for(lambda: deployment.health()["status"] == "ok", 40)


@pytest.mark.parametrize("line", FOLLOW_COMMANDS)
def test_command_runs_until_ctrl_c(line: str, deployment: Cluster, shell: Shell) -> None:
    """The expected value must appear on the terminal, or in the file that the command appends to."""
    if line.startswith("watch "):
        require("watch")
    if "rank_excluded" in line and not deployment.events("rank_excluded"):
        deployment.kill(3)
    (file := shell.home / "status.jsonl").write_text("")
    terminal, child_terminal = pty.openpty()
    termios.tcsetwinsize(child_terminal, (50, 250))
    process = subprocess.Popen(
        ["bash", "-c", shell.localize(line)],
        stdin=child_terminal,
        stdout=child_terminal,
        stderr=subprocess.STDOUT,
        cwd=shell.home,
        env=shell.environment(),
        start_new_session=True,
        preexec_fn=partial(signal.signal, signal.SIGINT, signal.SIG_DFL),  # The test runner may ignore SIGINT.
    )
    os.close(child_terminal)
    received = bytearray()

    def output() -> str:
        if select.select([terminal], [], [], 0)[0]:
            received.extend(os.read(terminal, 65536))
        return file.read_text() if ">>" in line else received.decode(errors="replace")

    try:
        deployment.wait_for(lambda: FOLLOW_COMMANDS[line] in output(), 20)
        assert process.poll() is None
        os.killpg(process.pid, signal.SIGINT)
        assert process.wait(10) in (130, -signal.SIGINT, 0), received
    finally:
        process.kill()
        process.wait()
        os.close(terminal)


@pytest.mark.parametrize("line", WATCHDOG_COMMANDS)
def test_watchdog_runs_until_ctrl_c(line: str, deployment: Cluster, shell: Shell, socket_dir: Path) -> None:
    create(socket_dir, 2).close()
    command = re.sub(r"( --simulated)?$", " --simulated", shell.localize(line))
    with subprocess.Popen(command.split(), cwd=shell.home, env=shell.environment(socket_dir)) as process:
        deployment.wait_for((socket_dir / STATUS_NAME).exists, 20)
        process.send_signal(signal.SIGINT)
        assert process.wait(10) == 0


def test_python_client_example(deployment: Cluster) -> None:
    (code,) = re.findall(r"```python\n(.*?)```", (DOCS / "api.md").read_text(encoding="utf-8"), re.DOTALL)
    result = subprocess.run(
        [sys.executable, "-c", code.replace(URL, deployment.url)],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    assert result.stdout.split() == ["7", "15", "42", "93"]
