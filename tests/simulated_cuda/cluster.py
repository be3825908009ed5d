"""Start a daemon whose ranks run the GPU worker on CPU tensors, and inject faults into its collectives."""

import json
import os
import sys
from dataclasses import asdict
from pathlib import Path

from tests.e2e.cluster import Cluster, log_records
from tests.simulated_cuda.protocol import FAULT_DIRECTORY_VARIABLE, GARBAGE_EVENT, MISUSE_EVENT, CollectiveFault


class SimulatedCudaCluster(Cluster):
    """A `Cluster` that also fails if a rank made a call that would be unsafe on a GPU."""

    def __init__(self, runtime_dir: Path, *arguments: str, env: dict[str, str] | None = None, **options) -> None:
        assert os.environ.get("SIMULATED_CUDA"), "run `make test-newer STAGES=simulated_cuda`"
        self._faults = runtime_dir.with_suffix(".faults")
        self._faults.mkdir()
        simulation = {FAULT_DIRECTORY_VARIABLE: str(self._faults)}
        super().__init__(runtime_dir, *arguments, env={**(env or {}), **simulation}, **options)

    def stop(self) -> None:
        super().stop()
        if sys.exc_info()[0] is None:
            misuses = log_records(self.log_path.read_text(), MISUSE_EVENT)
            assert not misuses, misuses[0]

    def inject(self, pid: int, fault: CollectiveFault) -> None:
        """Arm a fault in a rank's process. It needs a step to take effect."""
        draft = self._faults / "draft"
        draft.write_text(json.dumps(asdict(fault)))
        draft.rename(self._faults / str(pid))

    def garbage(self, pid: int) -> list[tuple[str, int | None]]:
        """Return the name and MoE layer of each collective that has left garbage in a process since `reset`."""
        return [(one["collective"], one["layer"]) for one in self.logged(GARBAGE_EVENT) if one["process"] == pid]
