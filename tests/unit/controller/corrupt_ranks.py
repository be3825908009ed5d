"""A group with integrity checks, and reports of corruption from its ranks."""

from collections.abc import Mapping
from dataclasses import replace

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.policy import Policy
from tests.unit.controller.driver import POLICY, Shell, events, of

A, B, C, D, SPARE = GPUS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d", "GPU-spare")
CHECKING = replace(POLICY, integrity_checks=True)  # without automatic restarts
TIGHT = replace(CHECKING, target=2)  # no rank can be spared
SINGLE = replace(CHECKING, target=1, max_ranks=1, slots=16)
SLOTS = ((0, 1), (1, 5))


def serving(policy: Policy = CHECKING, gpus: tuple[str, ...] | None = GPUS, shards: int = 1) -> Shell:
    return Shell(policy, GpuPool(gpus, 1, 0.0, shards=shards)).serve()


def corrupt(
    shell: Shell, rank: int, serial: int = 1, *, dense: bool = False, shard: int = 0, tensor: str | None = None
) -> list[p.Action]:
    tensors, slots = (tensor or f"w{rank}",), () if dense else SLOTS
    epoch = shell.controller.epoch
    return shell.send(p.RankCorrupted(*shell.identity(rank), epoch, serial, shard, tensors, slots, dense, 3.0))


def repair_of(actions: list[p.Action]) -> str:
    (event,) = events("corruption_detected", actions)
    return event["action"]


def barred(shell: Shell) -> set[str]:
    return {gpu for store in of(p.StoreBarred, shell.actions)[-1:] for gpu in store.barred}


RIGHT, WRONG = (5.0, -3.0), (5.0, 40.0)


def checked(shell: Shell, rank: int, serial: int = 0, audit=RIGHT, seconds: float = 0.0) -> list[p.Action]:
    return shell.send(p.RankChecked(*shell.identity(rank), shell.controller.epoch, serial, 4.0, seconds, (audit,)))


def answer(shell: Shell, audits: Mapping[int, tuple[float, ...]] | None = None, seconds: float = 0.0) -> list[p.Action]:
    """Answer the latest group check on all members."""
    serial, audits = of(p.CheckIntegrity, shell.actions)[-1].serial, audits or {}
    return [a for rank in shell.serving for a in checked(shell, rank, serial, audits.get(rank, RIGHT), seconds)]


def asked(actions: list[p.Action]) -> list[int]:
    return [check.rank for check in of(p.CheckIntegrity, actions)]


def audited(shell: Shell) -> Shell:
    """Let a second pass, with a clean rolling check on every rank."""
    shell.send(p.Tick(), after=1.0)
    assert not [action for rank in shell.serving for action in checked(shell, rank)]
    return shell


def respond(shell: Shell) -> Shell:
    while shell.respond_once():
        pass
    return shell
