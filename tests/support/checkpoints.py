"""Build each test checkpoint once per pytest run."""

import fcntl
import json
from pathlib import Path

from tests.support import fork_server

BUILD_TIMEOUT_S = 120.0


class Checkpoints:
    """A cache of checkpoints that all pytest workers share. Tests must not modify them.

    A builder is a module that runs as `python -m BUILDER NAME DIRECTORY`. It runs in the fork server, because importing
    torch would cost each worker several seconds.
    """

    def __init__(self, root: Path) -> None:
        self._root = root

    def path(self, builder: str, name: str) -> Path:
        """Return the directory of a checkpoint."""
        return self._build(builder, name)[0]

    def speculative_flags(self, method: str) -> list[str]:
        """Return the `serve` arguments for a speculative decoding method, with the models that it needs."""
        _, output = self._build("tests.contract.models.draft_models", method)
        return json.loads(output.strip().splitlines()[-1])

    def _build(self, builder: str, name: str) -> tuple[Path, str]:
        entry = self._root / builder / name
        entry.mkdir(parents=True, exist_ok=True)
        model, log = entry / "model", entry / "output"
        with (entry / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not log.exists():
                status, output = fork_server.run(builder, name, str(model), timeout_s=BUILD_TIMEOUT_S)
                assert status == 0, output
                log.write_text(output)
        return model, log.read_text()
