"""A single tensor-parallel rank restarts on fewer GPUs after losing one, because no other rank can take over."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.membership import RankState, Status
from tests.support.messages import numbers_in
from tests.unit.controller.driver import POLICY, Shell, events, killed, of

GPUS = ("GPU-a", "GPU-b", "GPU-c", "GPU-d")
ALONE = replace(POLICY, target=1, max_ranks=1, slots=POLICY.experts, restore=True, host_copies=False)


@pytest.fixture
def shell() -> Shell:
    """Return a shell whose rank has lost the first of its four GPUs, and is restarting."""
    shell = Shell(ALONE, GpuPool(GPUS, 1, 2.0, None, 4, (4, 2, 1))).serve()
    assert shell.start_of(0).gpus == GPUS
    shell.send(p.GpusSeen(tuple(p.GpuSeen(gpu, gpu != "GPU-a", "lost") for gpu in GPUS)))
    shell.exited(0)
    shell.tick()
    return shell


def release(shell: Shell) -> list[int]:
    """Release the rank, and return the ranks that this kills."""
    actions = shell.command(p.RankOperation.RELEASE, 0)
    assert shell.report().state is p.OperationState.DONE
    return killed(actions)


def test_rank_runs_on_half_its_gpus_until_released(shell: Shell) -> None:
    assert shell.start_of(0).gpus == ("GPU-b", "GPU-c")
    shell.settle()
    assert shell.controller.status is Status.DEGRADED
    warning = shell.controller.reason
    assert numbers_in(warning) == [0, 2, 4, 0] and "`elastic-daemon release 0`" in warning
    assert release(shell) == []

    shell.send(p.GpusSeen(tuple(p.GpuSeen(gpu, True) for gpu in GPUS)))
    shell.send(p.Tick(), after=2.0)
    assert (
        numbers_in(shell.controller.reason) == [0, 2, 4, 0] and "`elastic-daemon release 0`" in shell.controller.reason
    )
    assert len(shell.controller.reason) < len(warning), "the advice no longer has a condition"
    assert release(shell) == [0]
    shell.tick()
    assert set(shell.start_of(0).gpus) == set(GPUS)
    shell.settle()
    assert shell.controller.status is Status.OK


def test_rank_waits_for_all_gpus_if_the_model_does_not_fit(shell: Shell) -> None:
    starts = len(of(p.StartRank, shell.actions))
    shell.send(p.RankFailed(0, shell.incarnation(0), "out of memory", by_device=True))
    shell.exited(0)
    while shell.controller.next_deadline() is not None and shell.now < 50.0:
        shell.tick()
    assert len(of(p.StartRank, shell.actions)) == starts, "neither this TP size nor a smaller one is tried"
    assert "rank 0: out of memory" in shell.controller.reason and shell.controller.capacity.waiting_for_gpu == {0}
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


def test_kill_during_the_start_does_not_rule_out_the_tp_size(shell):
    shell.exited(0)
    assert len(next_start(shell)) == 2


@pytest.mark.parametrize("watchdog_first", [True, False])
def test_second_gpu_failure_does_not_rule_out_the_tp_size(shell, watchdog_first):
    if watchdog_first:
        lose(shell, "GPU-a", "GPU-b")
    shell.send(p.RankFailed(0, shell.incarnation(0), "CUDA error", by_device=True))
    shell.exited(0)
    shell.send(p.Tick(), after=2.0)
    lose(shell, "GPU-a", "GPU-b")
    assert set(next_start(shell)) == {"GPU-c", "GPU-d"}


def test_largest_tp_size_is_tried_first():
    shell = Shell(ALONE, GpuPool(GPUS, 1, 2.0, None, 4, (4, 3, 2, 1))).serve()
    lose(shell, "GPU-a")
    shell.exited(0)
    assert len(next_start(shell)) == 3
    shell.send(p.RankFailed(0, shell.incarnation(0), "128 is not divisible by 3", by_device=False))
    shell.exited(0)
    assert len(next_start(shell)) == 2


def test_first_start_needs_the_full_tp_size() -> None:
    gpus = GpuPool(GPUS, 1, 2.0, None, 4, (4, 2, 1))
    gpus.mark_unhealthy("GPU-a", "lost")
    assert not of(p.StartRank, Shell(ALONE, gpus).actions)


def test_only_the_failing_shards_gpu_is_barred() -> None:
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
def test_warning_if_a_start_outlasts_the_hold_timeout(policy, took_s, warned) -> None:
    shell = Shell(replace(policy, start_timeout_s=300))
    shell.now += took_s
    shell.ready(*range(policy.target))
    assert [event["seconds"] for event in events("start_outlasts_hold", shell.actions)] == warned
