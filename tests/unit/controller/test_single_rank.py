"""A rank of several processes that is alone goes on with fewer GPUs when one is gone: nobody could take over."""

from __future__ import annotations

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.gpu_pool import GpuPool
from elastic_daemon.controller.membership import RankState, Status
from tests.unit.controller.driver import POLICY, Shell, events, of

GPUS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d")
ALONE = replace(POLICY, target=1, max_ranks=1, slots=POLICY.experts, restore=True, host_copies=False)


@pytest.fixture
def shell() -> Shell:
    """It serves on four GPUs, of which the first is then lost."""
    shell = Shell(ALONE, GpuPool(GPUS, 1, 2.0, None, 4, (4, 2, 1))).serve()
    assert shell.start_of(0).gpus == GPUS
    shell.send(p.GpusSeen(tuple(p.GpuSeen(gpu, gpu != "GPU-a", "lost") for gpu in GPUS)))
    shell.exited(0)
    shell.tick()
    return shell


def release(shell: Shell) -> str:
    shell.order(p.RankAction.RELEASE, 0)
    return of(p.OperationChanged, shell.actions)[-1].report.message


def test_it_goes_on_with_half_of_them_until_an_operator_has_it_take_all(shell: Shell) -> None:
    assert shell.start_of(0).gpus == ("GPU-b", "GPU-c")
    shell.settle()
    assert shell.controller.status is Status.DEGRADED
    assert "computes on 2 of 4 GPUs; once they can be used again, `elastic-daemon release 0`" in shell.controller.reason
    assert release(shell) == "rank 0 was not left out"

    shell.send(p.GpusSeen(tuple(p.GpuSeen(gpu, True) for gpu in GPUS)))
    shell.send(p.Tick(), after=2.0)
    assert "computes on 2 of 4 GPUs; `elastic-daemon release 0` starts it on all" in shell.controller.reason
    assert release(shell) == "rank 0 is started again, on all its GPUs"
    shell.tick()
    assert set(shell.start_of(0).gpus) == set(GPUS)
    shell.settle()
    assert shell.controller.status is Status.OK


def test_where_the_model_does_not_fit_it_waits_for_the_others(shell: Shell) -> None:
    starts = len(of(p.StartRank, shell.actions))
    shell.send(p.RankFailed(0, shell.incarnation(0), "out of memory", by_device=True))
    shell.exited(0)
    while shell.controller.next_deadline() is not None and shell.now < 50.0:
        shell.tick()
    assert len(of(p.StartRank, shell.actions)) == starts, "neither on as many, nor on fewer"
    assert shell.controller.reason.endswith("rank 0: out of memory; waits for a usable GPU")
    shell.send(p.GpusSeen(tuple(p.GpuSeen(gpu, True) for gpu in GPUS)))
    shell.tick()
    assert set(shell.start_of(0).gpus) == set(GPUS)


def next_start(shell):
    while shell.state(0) is not RankState.STARTING:
        assert shell.controller.next_deadline() is not None and shell.now < 50.0, shell.controller.reason
        shell.tick()
    return shell.start_of(0).gpus


def lose(shell, *gpus):
    shell.send(p.GpusSeen(tuple(p.GpuSeen(gpu, gpu not in gpus, "lost") for gpu in GPUS)))


def test_a_kill_in_that_start_does_not_say_that_the_model_is_too_large(shell):
    shell.exited(0)
    assert len(next_start(shell)) == 2


@pytest.mark.parametrize("watchdog_first", [True, False])
def test_neither_does_a_second_gpu_that_fails(shell, watchdog_first):
    if watchdog_first:
        lose(shell, "GPU-a", "GPU-b")
    shell.send(p.RankFailed(0, shell.incarnation(0), "CUDA error", by_device=True))
    shell.exited(0)
    shell.send(p.Tick(), after=2.0)
    lose(shell, "GPU-a", "GPU-b")
    assert set(next_start(shell)) == {"GPU-c", "GPU-d"}


def test_it_takes_as_many_as_the_heads_allow_and_fewer_if_vllm_cannot_split_it_so():
    shell = Shell(ALONE, GpuPool(GPUS, 1, 2.0, None, 4, (4, 3, 2, 1))).serve()
    lose(shell, "GPU-a")
    shell.exited(0)
    assert len(next_start(shell)) == 3
    shell.send(p.RankFailed(0, shell.incarnation(0), "128 is not divisible by 3", by_device=False))
    shell.exited(0)
    assert len(next_start(shell)) == 2


def test_at_its_first_start_it_gets_what_was_asked_for() -> None:
    gpus = GpuPool(GPUS, 1, 2.0, None, 4, (4, 2, 1))
    gpus.mark_unhealthy("GPU-a", "lost")
    assert not of(p.StartRank, Shell(ALONE, gpus).actions)


def test_only_the_gpu_is_barred_on_which_its_process_keeps_failing() -> None:
    shell = Shell(ALONE, GpuPool(GPUS, 1, 2.0, None, 4, (4, 2, 1))).serve()
    shell.exited(0)
    for _ in range(ALONE.max_start_attempts):
        while shell.state(0) is not RankState.STARTING:
            shell.tick()
        shell.send(p.RankFailed(0, shell.incarnation(0), "CUDA error", by_device=True, shard=2))
        shell.exited(0)
    shell.tick()
    assert [event["gpu"] for event in events("gpu_barred", shell.actions)] == ["GPU-c"]
    assert shell.start_of(0).gpus == ("GPU-a", "GPU-b")


@pytest.mark.parametrize(
    ("policy", "took_s", "warned"),
    [(ALONE, 59, []), (ALONE, 200, [200]), (POLICY, 200, []), (replace(ALONE, hold_timeout_s=0), 200, [])],
)
def test_the_first_start_tells_whether_requests_would_be_held_through_the_next(policy, took_s, warned) -> None:
    shell = Shell(replace(policy, start_timeout_s=300))
    shell.now += took_s
    shell.ready(*range(policy.target))
    assert [event["seconds"] for event in events("start_outlasts_hold", shell.actions)] == warned
