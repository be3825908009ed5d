"""Passes the references of oneDNN's weights from a node's first ranks to its later ones.

Reading those weights costs more than the rest of a start. Forks of one zygote load the same files with the same code.
"""

import contextlib
import os
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file


class KnownReferences(dict[str, torch.Tensor]):
    """The references by piece. Without a usable file, each rank takes its own."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        with contextlib.suppress(OSError, SafetensorError):
            self.update({} if path is None else {name: value.clone() for name, value in load_file(path).items()})
        self._saved = len(self)

    def save(self) -> None:
        if self._path is not None and len(self) > self._saved:
            with contextlib.suppress(OSError, SafetensorError):
                save_file({name: value.clone() for name, value in self.items()}, own := f"{self._path}.{os.getpid()}")
                os.replace(own, self._path)

    def discard(self) -> None:
        """Call this after a mismatch, since the rank that took the references may have been the damaged one."""
        if self._path is not None:
            with contextlib.suppress(OSError):
                self._path.unlink()
