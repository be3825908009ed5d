"""Run a real node agent next to a `Cluster`."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from elastic_daemon.cli.drill.process import DaemonProcess
from tests.support import fork_server


class Agent(DaemonProcess):
    def __init__(
        self,
        directory: Path,
        key: Path,
        name: str,
        head: str,
        env: Mapping[str, str] | None = None,
        *command: str,
        warm: bool = True,
        wrapper: Sequence[str] = (),
    ) -> None:
        """`head` is the head node's ADDRESS:PORT. `warm` starts the agent from the fork server, without `wrapper`."""
        self.runtime_dir = directory / name
        self.log = directory / f"{name}.log"
        command = command or ("agent", head, "--name", name)
        arguments = (*command, "--hosts-key", str(key), "--runtime-dir", str(self.runtime_dir))
        environment = {"ELASTIC_LOG_FORMAT": "json", **(env or {})}
        super().__init__(arguments, self.log, environment, fork_server.launcher_for(warm, wrapper))
