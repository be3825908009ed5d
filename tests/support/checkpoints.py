"""Build each test checkpoint once per pytest run."""

import fcntl
import json
import os
from pathlib import Path

from elastic_daemon.checkpoint.safetensors_io import read_safetensors_header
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


def damage_tensor(file, name, offset=0):
    """Invert one byte of a tensor in place, and keep the file's mtime."""
    status = os.stat(file)
    with open(file, "r+b") as stream:
        stream.seek(read_safetensors_header(str(file))[name].extent.offset + offset)
        (byte,) = stream.read(1)
        stream.seek(-1, os.SEEK_CUR)
        stream.write(bytes([byte ^ 0xFF]))
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
