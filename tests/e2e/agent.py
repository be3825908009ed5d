"""Run a real node agent next to a `Cluster`."""

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support import fork_server


class Agent:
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
        with self.log.open("w") as log:
            environment = {**os.environ, "ELASTIC_LOG_FORMAT": "json", **(env or {})}
            if warm:
                self.process = fork_server.start("elastic_daemon.cli", *arguments, output=log.fileno(), env=environment)
            else:
                program = [*wrapper, sys.executable, "-m", "elastic_daemon.cli", *arguments]
                self.process = subprocess.Popen(program, stdout=log, stderr=subprocess.STDOUT, env=environment)
