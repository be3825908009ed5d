"""Drains, readiness and replacement of worker nodes, under a head that has no GPU."""

from dataclasses import replace

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import GpuPool, gpu_node
from elastic_daemon.controller.controller import Controller
from elastic_daemon.controller.frontend import FrontendState
from elastic_daemon.controller.membership import Status
from elastic_daemon.controller.nodes.replacement import EVICTION_TIMEOUT_S, RETRY_S, SETTLE_S
from tests.unit.controller.driver import POLICY, Shell, events, killed, of, published

NODE_POLICY = replace(POLICY, restore=True, respread=True, replace_nodes=True, survive_nodes=1)


def gpus_of(nodes):
    return [f"GPU-{node}{index}@{node}" for node in nodes for index in range(2)]


class Nodes(Shell):
    """Worker nodes with two GPUs each. By default, four ranks run on `a` and `b`, and two can hold every expert."""

    def __init__(self, nodes="ab", shards=1, **policy):
        self.nodes, self.unfit = nodes, set()
        super().__init__(replace(NODE_POLICY, **policy), GpuPool(gpus_of(nodes), 1, 0.0, shards=shards))

    def list_nodes(self, nodes=None):
        self.nodes = self.nodes if nodes is None else nodes
        return self.send(p.GpusSeen(tuple(p.GpuSeen(gpu, gpu not in self.unfit, "") for gpu in gpus_of(self.nodes))))

    def lose_gpu(self, gpu):
        self.unfit.add(gpu)
        self.list_nodes()
        self.exited(*(rank for rank in self.serving if gpu in self.start_of(rank).gpus))

    def leave(self, node, within_s=120.0):
        return self.send(p.NodeLeaving(node, within_s))

    def run_until(self, condition):
        for _ in range(300):
            if condition():
                return
            self.respond_once() or self.tick()
        raise AssertionError(self.controller.describe())

    def fail_over(self):
        self.controller = Controller(self.policy, self.now, GpuPool((), 1, 0.0))
        alive = {(rank.rank, rank.incarnation) for rank in self.snapshot.ranks}
        actions = self.controller.restore(self.now, self.snapshot, alive, FrontendState.READY, ())
        self.actions += self.strip_snapshot(actions)

    @property
    def layout(self):
        return "".join(gpu_node(self.start_of(rank).gpu) for rank in self.serving)

    @property
    def unready(self):
        return "".join(node for node in self.nodes if self.controller.node_unready_reason(node))

    @property
    def evictions(self):
        return [action.node for action in of(p.ReplaceNode, self.actions)]


def serving(nodes="ab", **options):
    return Nodes(nodes, **options).serve().settle()


def test_a_regroup_names_nodes_only_while_the_ranks_span_several():
    """Ranks use full CUDA graphs in the epochs without `hosts`."""

    def placed(shell):
        return shell.layout, of(p.Regroup, shell.actions)[-1].hosts

    shell = Nodes("a", target=2, max_ranks=4, survive_nodes=0, replace_nodes=False).serve().settle()
    shell.list_nodes("ab")
    assert placed(shell.settle()) == ("aa", ())
    shell.scale(3)
    assert placed(shell.settle()) == ("aab", (0, 0, 1))
    shell.scale(2, retire=(2,))
    assert placed(shell.settle()) == ("aa", ())
    shell.lose_gpu("GPU-a1@a")
    assert placed(shell.settle()) == ("ab", (0, 1))
    shell.lose_gpu("GPU-a0@a")
    assert placed(shell.settle()) == ("bb", ())


# Drains


@pytest.mark.parametrize("automation", [True, False])
def test_ranks_leave_in_one_regroup_and_restart_on_a_spare_at_once(automation):
    shell = serving("abc", restore=False)
    shell.send(p.AutomationSwitched(automation))
    assert not killed(shell.leave("a"))
    assert not shell.leave("a"), "a repetition changes nothing"
    actions = shell.moved()
    assert killed(actions) == [0, 1]
    assert [start.gpu for start in of(p.StartRank, actions)] == gpus_of("c")
    assert shell.settle().layout == "ccbb"
    assert shell.controller.epoch == 3


@pytest.mark.parametrize("successor", "az")
def test_ranks_return_on_the_next_agent(successor):
    shell = serving()
    shell.leave("a")
    shell.settle().list_nodes("ab")
    assert shell.settle().layout == "bb", "the old agent is still there"
    shell.list_nodes("b")
    assert len(of(p.StartRank, shell.list_nodes(f"b{successor}"))) == 2
    assert shell.settle().controller.status is Status.OK


def test_an_unfinished_drain_is_forced_before_the_agent_gives_up():
    shell = serving()
    shell.leave("a", 20.0)
    deadline = shell.now + 20.0
    assert killed(shell.tick()) == [0, 1] and shell.now < deadline


def test_starting_ranks_move_immediately():
    shell = Nodes("abc")
    actions = shell.leave("a")
    assert killed(actions) == [0, 1]
    assert [start.gpu for start in of(p.StartRank, actions)] == gpus_of("c")


def test_two_nodes_leave_together_if_the_group_can_spare_both():
    shell = serving("abc", target=6)
    shell.leave("a")
    shell.leave("b")
    assert shell.settle().layout == "cc" and shell.controller.epoch == 2


def test_second_node_waits_for_the_ranks_of_the_first():
    shell = serving("abc")
    shell.leave("a")
    shell.leave("b")
    assert shell.settle().layout == "cc"
    assert not of(p.LeaveRefused, shell.actions) and not events("unavailable", shell.actions)


def test_needed_node_is_refused_once_for_each_announcement():
    shell = serving()
    shell.leave("a")
    shell.leave("b")
    assert shell.settle().layout == "bb"
    assert [refusal.node for refusal in of(p.LeaveRefused, shell.actions)] == ["b"]
    assert of(p.LeaveRefused, shell.leave("b"))


def test_node_does_not_wait_for_an_operators_drain_which_still_applies():
    shell = serving("abcd", target=6)
    shell.command(p.RankOperation.DRAIN, 2, timeout_s=600.0)
    view = published(shell.leave("a"))
    assert [rank for rank, _ in view.draining] == [0, 1, 2] and view.patience_s == 0
    assert shell.settle().serving == [0, 1, 3, 4, 5]
    assert shell.report().state is p.OperationState.DONE


def test_ranks_stay_during_a_shutdown():
    shell = serving()
    shell.send(p.StopRequested(30.0))
    assert not of(p.Publish | p.KillRank | p.LeaveRefused, shell.leave("a") + shell.leave("b"))


def test_drain_continues_after_a_failover_while_its_node_reconnects():
    shell = serving("abc")
    shell.leave("a")
    shell.fail_over()
    shell.leave("a")
    shell.list_nodes("bc")
    shell.list_nodes("abc")
    assert shell.settle().layout == "ccbb"


# Moves between nodes


def test_all_shards_of_a_lost_rank_move_to_one_node():
    shell = serving("abcd", shards=2, target=2, slots=16, replace_nodes=False)
    shell.unfit.add("GPU-c0@c")
    shell.lose_gpu("GPU-a1@a")
    assert list(shell.settle().start_of(0).gpus) == gpus_of("d")


def test_first_start_waits_for_worker_nodes():
    shell = Nodes("")
    assert not of(p.StartRank | p.Exit, shell.actions)
    shell.list_nodes("ab")
    assert shell.serve().layout == "aabb"


def test_gpus_of_departed_nodes_are_forgotten():
    shell = serving("abc")
    shell.list_nodes("abd")
    assert shell.controller.health_snapshot(shell.now).capacity == {"a": 2, "b": 2, "d": 2}


# Readiness


def test_new_pod_is_unready_until_the_ranks_and_replicas_are_back_elsewhere():
    shell = serving("abc")
    assert shell.unready == ""
    shell.leave("a")
    shell.list_nodes("abcd")
    assert shell.unready == "ad"
    shell.moved()
    shell.list_nodes("bcd")
    shell.run_until(lambda: shell.controller.status is Status.OK)
    assert shell.unready == "cd"
    assert shell.settle().unready == ""


def test_restarting_rank_makes_only_its_own_node_unready():
    shell = serving("abc")
    shell.exited(0)
    assert shell.unready == "a"
    assert shell.settle().unready == ""


@pytest.mark.parametrize("slots", [8, 16])
def test_one_node_with_a_missing_gpu_is_unready_so_that_remediation_goes_on(slots):
    shell = serving(slots=slots)
    shell.lose_gpu("GPU-a0@a")
    shell.lose_gpu("GPU-b0@b")
    assert shell.settle().unready == "a"
    shell.list_nodes("abc")
    shell.run_until(lambda: not shell.unready)


# Replacement


def test_bad_node_is_evicted_once_a_spare_can_take_its_ranks():
    shell = serving()
    shell.lose_gpu("GPU-a0@a")
    assert not shell.settle().evictions
    shell.list_nodes("abc")
    shell.run_until(lambda: shell.evictions)
    assert shell.layout == "cabb"
    assert [(action.node, action.gpus) for action in of(p.ReplaceNode, shell.actions)] == [("a", ("GPU-a0@a",))]


def test_gpu_that_recovers_in_time_causes_no_eviction():
    shell = serving("abc")
    shell.lose_gpu("GPU-c0@c")
    shell.send(p.Tick(), after=SETTLE_S - 1)
    shell.unfit.clear()
    shell.list_nodes()
    assert not shell.settle().evictions


def test_gpu_that_is_no_longer_listed_causes_an_eviction():
    shell = serving("abc")
    shell.report_gpus(*gpus_of("abc")[:-1])
    assert shell.settle().evictions == ["c"]


def test_no_eviction_for_an_operators_drain_or_without_automation():
    shell = serving("abc")
    shell.command(p.RankOperation.DRAIN, 0)
    shell.settle().send(p.AutomationSwitched(False))
    shell.lose_gpu("GPU-c0@c")
    assert not shell.settle().evictions
    shell.send(p.AutomationSwitched(True))
    assert shell.settle().evictions == ["c"]


def test_refused_eviction_is_retried_with_a_backoff():
    shell = serving("abc")
    shell.lose_gpu("GPU-c0@c")
    shell.tick()
    for delay_s in (RETRY_S, 2 * RETRY_S):
        shell.send(p.NodeReplacement("c", False, "the disruption budget"))
        refused_at = shell.now
        assert of(p.ReplaceNode, shell.tick()) and shell.now == pytest.approx(refused_at + delay_s)


def test_one_eviction_at_a_time_even_without_a_response():
    shell = serving("abcd")
    shell.lose_gpu("GPU-c0@c")
    shell.lose_gpu("GPU-d0@d")
    shell.tick()
    requested_at = shell.now
    assert shell.evictions == ["c"]
    shell.tick()
    assert shell.evictions == ["c", "d"] and shell.now == pytest.approx(requested_at + EVICTION_TIMEOUT_S)


def test_same_gpu_causes_no_second_eviction_under_another_name_or_head():
    shell = serving("abc")
    shell.lose_gpu("GPU-c0@c")
    shell.tick()
    shell.fail_over()
    shell.report_gpus(*gpus_of("ab"), **{"GPU-c0@z": "lost"})
    assert shell.settle().evictions == ["c"]
    assert [event["gpu"] for event in events("host_not_replaced", shell.actions)] == ["GPU-c0@z"]


def test_idle_bad_node_can_be_evicted_while_the_group_is_unavailable():
    shell = serving(slots=6)
    shell.lose_gpu("GPU-a0@a")
    shell.lose_gpu("GPU-a1@a")
    shell.fail_over()  # the next controller has never seen a ready node
    shell.list_nodes()
    shell.run_until(lambda: shell.evictions)
    assert shell.controller.status is Status.UNAVAILABLE
    assert (shell.evictions, shell.unready) == (["a"], "a")
