"""KV blocks go to another node before the requests of a departing rank do."""

import pytest

from elastic_daemon.controller import protocol as p
from tests.unit.controller.driver import events, of, published
from tests.unit.controller.test_worker_nodes import serving


def test_requests_move_once_all_blocks_have_arrived():
    shell = serving(kv_pool=True)
    actions = shell.leave("b")
    first, second = of(p.TransferKv, actions)
    assert [(t.rank, t.source, t.destination) for t in (first, second)] == [(2, "b", "a"), (3, "b", "a")]
    assert all(action.membership.transferring_kv for action in of(p.Publish, actions))
    assert not of(p.Publish, shell.send(p.KvTransferred(*shell.identity(2))))
    view = published(shell.send(p.KvTransferred(*shell.identity(3))))
    assert not view.transferring_kv
    assert [view.pool_nodes[shell.incarnation(rank)] for rank in range(4)] == [("a",), ("a",), ("b", "a"), ("b", "a")]
    assert shell.settle().serving == [0, 1]
    assert not events("kv_transfer_abandoned", shell.actions)


def test_no_transfer_without_the_pool():
    actions = serving().leave("b")
    assert not of(p.TransferKv, actions)
    assert not published(actions).transferring_kv and not published(actions).pool_nodes


def test_no_transfer_if_a_survivor_shares_the_node():
    actions = serving(kv_pool=True).scale(3)
    assert published(actions).draining and not published(actions).transferring_kv
    assert not of(p.TransferKv, actions)


def test_transfers_spread_over_the_remaining_nodes():
    shell = serving("abc", target=6, kv_pool=True)
    assert [transfer.destination for transfer in of(p.TransferKv, shell.leave("a"))] == ["b", "c"]


@pytest.mark.parametrize(
    ("start", "limit_s"),
    [
        (lambda shell: shell.leave("b", 11.0), 5.0),
        (lambda shell: shell.leave("b", 600.0), 30.0),
        (lambda shell: shell.scale(2, timeout_s=8.0), 4.0),
        (lambda shell: (shell.leave("b", 600.0), shell.leave("b", 3.0)), 1.0),
    ],
    ids=["node drain", "patient node drain", "scale-down", "shortened deadline"],
)
def test_a_transfer_leaves_half_of_the_time_for_the_departure(start, limit_s):
    shell = serving(kv_pool=True)
    started = shell.now
    start(shell)
    while published(shell.actions).transferring_kv:
        shell.tick()
    assert shell.now - started == pytest.approx(limit_s)
    assert len(events("kv_transfer_abandoned", shell.actions)) == 2
    assert len(published(shell.actions).draining) == 2


@pytest.mark.parametrize("lost", [0, 4], ids=["a survivor", "a departing rank"])
def test_a_loss_abandons_the_transfers(lost):
    shell = serving("abc", target=6, kv_pool=True)
    shell.leave("c")
    assert len(events("kv_transfer_abandoned", shell.exited(lost))) == 2
    assert not published(shell.actions).transferring_kv
    assert not {4, 5} & set(shell.settle().serving)
    assert len(of(p.TransferKv, shell.actions)) == 2
