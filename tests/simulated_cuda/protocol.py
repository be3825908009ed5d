"""What tests and the stand-ins in a daemon's ranks tell each other."""

from dataclasses import dataclass
from typing import Literal

FAULT_DIRECTORY_VARIABLE = "SIMULATED_CUDA_FAULTS"
"""A file in this directory, named after a pid, has a `CollectiveFault` for that process as JSON."""

SELF_TEST_FAULTS_VARIABLE = "SIMULATED_CUDA_SELF_TEST_FAULTS"
"""JSON that maps "RANK.SHARD" to what its checksums do: "blind" ones are constant, and "raising" ones raise."""

GARBAGE_EVENT = "simulated_garbage"
"""Logged when an abort ends a collective that was waiting for a peer."""
MISUSE_EVENT = "simulated_misuse"
"""Logged for a call that works on CPU, but could hang or corrupt a rank on a GPU."""

CollectiveName = Literal["all_gather", "reduce_scatter", "all_reduce", "all_to_all"]


@dataclass(frozen=True)
class CollectiveFault:
    """A fault in the next matching collective of a forward pass, once all members have entered it.

    With `kill`, the process dies before it sends its data. With `hang`, it sends its data and never returns.
    """

    action: Literal["kill", "hang"]
    collective: CollectiveName
    layer: int
    """The index of the MoE layer."""
    peer_pid: int
    """Only groups that include this process match."""
