"""Recoveries as texts: what the controller heard and did, in virtual time, beside what it did before.

After a change that is meant: UPDATE=1 .venv/bin/python -m pytest tests/unit/controller/simulation/test_transcripts.py
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.gpu_pool import GpuPool
from tests.unit.controller.driver import POLICY
from tests.unit.controller.simulation.transcript import Transcript

FOLDER = Path(__file__).with_name("transcripts")
GPUS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d", "GPU-spare")


def shell() -> Transcript:
    one = Transcript(replace(POLICY, restore=True), GpuPool(GPUS, 1, 2.0))
    one.serve()
    return one


def verdict(subject: str, kind: p.VerdictKind, one: Transcript, rank: int, reason: str) -> p.TelemetryVerdict:
    return p.TelemetryVerdict(subject, (one.identity(rank),), kind, act=True, reason=reason, at=one.now)


def kill(one: Transcript) -> None:
    one.begin("Rank 2 of 4 is killed. The others go on without it, and it comes back.")
    one.exited(2)
    one.recover(0, 1, 3)
    one.tick()
    one.ready(2)
    one.join(0, 1, 2, 3)


def hang(one: Transcript) -> None:
    one.begin("Rank 2 hangs in a step. The watchdog names it, and its process is started anew.")
    one.send(verdict("rank 2", p.VerdictKind.RESTART_RANK, one, 2, "hung: no step for 1.2 s"), after=1.3)
    one.recover(0, 1, 3)
    one.tick()
    one.ready(2)
    one.join(0, 1, 2, 3)


def lost_gpu(one: Transcript) -> None:
    one.begin("The GPU of rank 1 falls off the bus. The rank moves to the spare one.")
    one.send(verdict("GPU-b", p.VerdictKind.EXCLUDE, one, 1, "xid:79: the GPU has fallen off the bus"))
    one.recover(0, 2, 3)
    one.tick()
    one.ready(1)
    one.join(0, 1, 2, 3)


def second_death(one: Transcript) -> None:
    one.begin("Rank 3 dies while the others still regroup without rank 1.")
    one.exited(1)
    one.fenced(0, 2, 3)
    one.exited(3)
    one.recover(0, 2)


@pytest.mark.parametrize("story", [kill, hang, lost_gpu, second_death], ids=lambda story: story.__name__)
def test_the_same_as_before(story: Callable[[Transcript], None]) -> None:
    one = shell()
    story(one)
    file = FOLDER / f"{story.__name__}.txt"
    if os.environ.get("UPDATE"):
        file.write_text(one.text())
    assert one.text() == file.read_text()
