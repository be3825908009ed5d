"""Costs and ratios for comparing two servers in short alternating rounds, which see the same noise."""

import ctypes
import math
import time
from collections.abc import Sequence
from statistics import fmean, stdev
from typing import NamedTuple

from elastic_daemon.errors import ElasticError


class Cost(NamedTuple):
    cpu_s: float
    wall_s: float


def mean_ratio(ratios: Sequence[float]) -> tuple[float, float]:
    """Return the geometric mean, and the half-width of its 95% confidence interval."""
    logs = [math.log(ratio) for ratio in ratios]
    mean = math.exp(fmean(logs))
    return mean, mean * 2 * stdev(logs) / math.sqrt(len(logs))


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of all threads of a process. /proc rounds it to 10 ms, which is too coarse for a round."""
    clock = ctypes.c_int()
    if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise ElasticError(f"process {pid} has exited")
    return time.clock_gettime(clock.value)
