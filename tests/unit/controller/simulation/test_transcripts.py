"""Golden transcripts of the controller's events and actions during typical recoveries.

After an intended change: UPDATE=1 .venv/bin/python -m pytest tests/unit/controller/simulation/test_transcripts.py
"""

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from tests.unit.controller.driver import POLICY
from tests.unit.controller.simulation.transcript import Transcript

DIRECTORY = Path(__file__).with_name("transcripts")
GPUS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d", "GPU-spare")


def serving_shell() -> Transcript:
    shell = Transcript(replace(POLICY, restore=True), GpuPool(GPUS, 1, 2.0))
    shell.serve()
    return shell


def verdict(subject: str, kind: p.VerdictKind, shell: Transcript, rank: int, reason: str) -> p.TelemetryVerdict:
    return p.TelemetryVerdict(subject, (shell.identity(rank),), kind, act=True, reason=reason, at=shell.now)


def kill(shell: Transcript) -> None:
    shell.begin("Rank 2 of 4 is killed. The others continue without it, and it rejoins.")
    shell.exited(2)
    shell.recover(0, 1, 3)
    shell.tick()
    shell.ready(2)
    shell.join(0, 1, 2, 3)


def hang(shell: Transcript) -> None:
    shell.begin("Rank 2 hangs in a step. The watchdog identifies it, and it is restarted.")
    shell.send(verdict("rank 2", p.VerdictKind.RESTART_RANK, shell, 2, "hung: no step for 1.2 s"), after=1.3)
    shell.recover(0, 1, 3)
    shell.tick()
    shell.ready(2)
    shell.join(0, 1, 2, 3)


def lost_gpu(shell: Transcript) -> None:
    shell.begin("The GPU of rank 1 falls off the bus. The rank moves to the spare GPU.")
    shell.send(verdict("GPU-b", p.VerdictKind.EXCLUDE, shell, 1, "xid:79: the GPU has fallen off the bus"))
    shell.recover(0, 2, 3)
    shell.tick()
    shell.ready(1)
    shell.join(0, 1, 2, 3)


def second_death(shell: Transcript) -> None:
    shell.begin("Rank 3 dies while the others are regrouping without rank 1.")
    shell.exited(1)
    shell.fenced(0, 2, 3)
    shell.exited(3)
    shell.recover(0, 2)


@pytest.mark.parametrize("scenario", [kill, hang, lost_gpu, second_death], ids=lambda scenario: scenario.__name__)
def test_transcript_is_unchanged(scenario: Callable[[Transcript], None]) -> None:
    shell = serving_shell()
    scenario(shell)
    file = DIRECTORY / f"{scenario.__name__}.txt"
    if os.environ.get("UPDATE"):
        file.write_text(shell.text())
    assert shell.text() == file.read_text()
