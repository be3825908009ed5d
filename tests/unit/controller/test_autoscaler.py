"""The autoscaler's rules: when it acts, which ranks it picks, and how it gives way to faults and operators."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool
from elastic_daemon.controller.membership import RankState
from elastic_daemon.controller.nodes.head_failover import make_portable
from elastic_daemon.controller.policy import AutoscaleConfig
from tests.unit.controller.driver import POLICY, Shell, events, fail_over, of

WINDOW_S = 40.0


def autoscaled(gpus: GpuPool | None = None, mode: str = "on", min_ranks: int = 2, **changes) -> Shell:
    """Return four serving ranks, of at most six."""
    config = AutoscaleConfig(mode, min_ranks, WINDOW_S)
    return Shell(replace(POLICY, max_ranks=6, autoscale=config, **changes), gpus).serve()


def load(shell: Shell, demand: float, seconds: float, **figures) -> list:
    """Send samples until the time is over or an operation starts, and return the decisions."""
    for _ in range(int(seconds)):
        ranks = len(shell.serving) - shell.states().count(RankState.DRAINING)
        actions = shell.send(p.LoadSampled(ranks, 10, requests=int(8 * demand), **figures), after=1.0)
        if decisions := events("autoscale_decided", actions):
            return decisions
    return []


def report(shell: Shell) -> p.AutoscaleReport:
    return shell.controller.health_snapshot(shell.now).autoscale


def workers(*names: str) -> list[str]:
    return [f"GPU-{name}{index}@{name}" for name in names for index in range(2)]


def test_follows_the_load_without_storing_the_size() -> None:
    shell = autoscaled()
    [decision] = load(shell, 9, 30)
    assert (decision["ranks"], decision["target"], decision["demand"]) == (4, 6, 9)
    assert shell.settle().serving == [0, 1, 2, 3, 4, 5]
    assert not load(shell, 0, WINDOW_S)
    assert load(shell, 0, WINDOW_S)
    assert shell.settle().serving == [0, 1]
    assert of(p.RecoveryDone, shell.actions)[-1].report.planned
    assert not of(p.StoreTarget, shell.actions)


def test_off_ignores_samples_and_reports_nothing() -> None:
    shell = Shell().serve()
    assert not load(shell, 9, 30) and report(shell) is None and shell.snapshot.autoscale is None


def test_advise_only_recommends() -> None:
    shell = autoscaled(mode="advise")
    assert not load(shell, 6, 60)
    assert (report(shell).recommended_ranks, report(shell).ranks) == (6, 4)
    assert len(events("autoscale_recommended", shell.actions)) == 1


def test_the_prefill_after_a_shrink_causes_no_growth() -> None:
    shell = autoscaled()
    assert load(shell, 1, 2 * WINDOW_S)
    assert not load(shell, 6, 20)  # while the ranks leave
    shell.settle()
    assert not load(shell, 6, 8) and not load(shell, 1, 60)


def test_a_gap_in_the_samples_restarts_the_down_window() -> None:
    shell = autoscaled()
    assert not load(shell, 0, WINDOW_S)
    shell.send(p.Tick(), after=100.0)
    assert report(shell).demand_ranks is None
    assert not load(shell, 0, WINDOW_S - 1) and load(shell, 0, 5)


def test_no_shrink_while_a_rank_is_missing() -> None:
    shell = autoscaled()
    shell.exited(3)
    assert not load(shell.settle(), 0, 3 * WINDOW_S)
    assert len(events("autoscale_blocked", shell.actions)) == 1


def test_a_lost_rank_returns_before_any_growth() -> None:
    shell = autoscaled(restore=True)
    shell.exited(3)
    shell.recover(0, 1, 2).tick()
    assert shell.state(3) is RankState.STARTING and not load(shell, 9, 30)
    assert load(shell.settle(), 9, 30)


def test_no_shrink_if_the_running_requests_do_not_fit() -> None:
    shell = autoscaled()
    assert not load(shell, 0, 3 * WINDOW_S, running=21)
    assert load(shell, 0, 1, running=20)


def test_a_loss_cancels_a_shrink_that_would_pass_the_minimum() -> None:
    shell = autoscaled(min_ranks=3)
    assert load(shell, 0, 2 * WINDOW_S)
    shell.exited(0)
    assert shell.settle().serving == [1, 2, 3]


@pytest.mark.parametrize("action", [p.RankOperation.DRAIN, p.RankOperation.EXCLUDE])
def test_growth_leaves_an_operators_rank_out(action: p.RankOperation) -> None:
    shell = autoscaled()
    shell.command(action, 1)
    assert not load(shell.settle(), 2.5, 30)
    assert load(shell, 9, 30)
    assert shell.settle().serving == [0, 2, 3, 4, 5]
    assert not load(shell, 9, 60)


def test_a_rank_that_is_excluded_while_it_retires_stays_out() -> None:
    shell = autoscaled()
    assert load(shell, 0, 2 * WINDOW_S)
    shell.command(p.RankOperation.EXCLUDE, 3)
    assert load(shell.settle(), 9, 30)
    assert shell.settle().serving == [0, 1, 2, 4, 5]


@pytest.mark.parametrize("demand", [0, 9])
def test_a_manual_scale_cancels_and_pauses(demand: int) -> None:
    shell = autoscaled()
    assert load(shell, demand, 2 * WINDOW_S)
    shell.scale(3)
    assert len(shell.settle().serving) == 3 and shell.report().state is p.OperationState.DONE
    fail_over(shell)
    assert not load(shell.settle(), demand, 3 * WINDOW_S)
    assert (report(shell).enabled, report(shell).recommended_ranks) == (False, 3)
    shell.send(p.AutoscaleSwitched(True))
    assert load(shell, demand, 2 * WINDOW_S)


def test_an_invalid_scale_changes_nothing() -> None:
    shell = autoscaled()
    assert load(shell, 9, 30)
    shell.scale(7)
    assert shell.report().state is p.OperationState.INVALID and report(shell).enabled
    assert len(shell.settle().serving) == 6


@pytest.mark.parametrize("switch", [p.AutomationSwitched, p.AutoscaleSwitched])
def test_switching_off_stops_it(switch) -> None:
    shell = autoscaled()
    assert load(shell, 9, 30)
    shell.send(switch(False))
    assert len(shell.settle().serving) == 4 and not load(shell, 9, 60)


def test_backs_off_after_a_failed_growth_and_keeps_the_ranks_that_started() -> None:
    shell = autoscaled()
    assert load(shell, 9, 30)
    assert shell.settle(failing={5}).serving == [0, 1, 2, 3, 4]
    assert not load(shell, 9, 25) and load(shell, 9, 10)
    shell.settle(failing={5})
    assert not load(shell, 9, 55) and load(shell, 9, 10)


def test_grows_as_far_as_gpus_allow_and_asks_for_a_node() -> None:
    gpus = ["GPU-head", *workers("a", "b")]
    shell = autoscaled(GpuPool(gpus, 1, 0.0))
    assert load(shell, 6, 30)[0]["target"] == 5
    assert not load(shell.settle(), 6, 30)
    assert not load(shell, 4, 15)  # a dip must not withdraw the request for a node
    assert (report(shell).recommended_ranks, report(shell).recommended_hosts) == (6, 3)
    assert len(events("autoscale_blocked", shell.actions)) == 1
    shell.report_gpus(*gpus, *workers("c"))
    assert load(shell, 6, 10)


def test_the_hosts_fall_after_the_last_node_is_empty() -> None:
    shell = autoscaled(GpuPool(workers("w10", "w9"), 1, 0.0))
    assert load(shell, 0, 2 * WINDOW_S)
    assert (report(shell).recommended_ranks, report(shell).recommended_hosts) == (2, 2)
    assert shell.settle().serving == [2, 3] and report(shell).recommended_hosts == 1


def test_retires_a_suspect_rank_first() -> None:
    shell = autoscaled(min_ranks=3)
    shell.send(p.TelemetryVerdict("gpu", (shell.identity(1),), p.VerdictKind.SUSPECT, False, "slow", shell.now))
    assert load(shell, 0, 2 * WINDOW_S)
    assert shell.settle().serving == [0, 2, 3]


def test_saved_time_counts_tp_but_no_lost_rank_and_survives_a_failover() -> None:
    shell = autoscaled(GpuPool([f"GPU-{index}" for index in range(12)], 1, 0.0, shards=2))
    shell.exited(3)
    shell.settle().send(p.Tick(), after=3600.0 - shell.now)
    assert report(shell).gpu_hours_saved == pytest.approx(4.0)
    shell.snapshot = make_portable(shell.snapshot)
    shell.now += 1e6  # another head's clock
    fail_over(shell)
    assert report(shell).gpu_hours_saved == pytest.approx(4.0)
