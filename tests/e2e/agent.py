"""A real agent beside a `Cluster`, for tests."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests import nursery


class Agent:
    def __init__(
        self,
        folder: Path,
        key: Path,
        name: str,
        first: str,
        env: Mapping[str, str] | None = None,
        *command: str,
        warm: bool = True,
    ) -> None:
        """`warm`: start it from the nursery."""
        self.runtime_dir = folder / name
        self.log = folder / f"{name}.log"
        command = command or ("agent", first, "--name", name)
        words = (*command, "--hosts-key", str(key), "--runtime-dir", str(self.runtime_dir))
        with self.log.open("w") as log:
            environment = {**os.environ, "ELASTIC_LOG_FORMAT": "json", **(env or {})}
            if warm:
                self.process = nursery.start("elastic_daemon.cli", *words, output=log.fileno(), env=environment)
            else:
                program = [sys.executable, "-m", "elastic_daemon.cli", *words]
                self.process = subprocess.Popen(program, stdout=log, stderr=subprocess.STDOUT, env=environment)
