"""With several hosts, no rank hears of a fence before every host has voided the epoch."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller import protocol as p
from elastic_daemon.supervisor.nodes import FenceBarrier

HOSTS = ("b", "c")


def test_one_host_alone_waits_for_nobody() -> None:
    fences = FenceBarrier()
    fences.begin(2, ())
    assert fences.submit(p.Fence(0, 2)) == (p.Fence(0, 2),)


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("fence"), st.just("")),
            st.tuples(st.just("answer"), st.sampled_from(HOSTS)),
            st.tuples(st.just("lose"), st.sampled_from(HOSTS)),
        ),
        max_size=40,
    )
)
def test_ranks_hear_of_an_epoch_once_all_hosts_have_voided_the_one_before(steps: list[tuple[str, str]]) -> None:
    """Answers come late, and hosts are lost, in any order: nothing is told too early, changed in order or forgotten."""
    fences, epoch = FenceBarrier(), 0
    there = set(HOSTS)
    asked: dict[str, list[int]] = {host: [] for host in HOSTS}
    voided = dict.fromkeys(HOSTS, 0)
    given_out: list[p.Fence] = []
    told: list[p.Fence] = []

    def tell(actions: tuple[object, ...]) -> None:
        for action in actions:
            assert isinstance(action, p.Fence)
            assert all(voided[host] >= action.epoch for host in there)
            told.append(action)

    for step, host in steps:
        if step == "fence":
            epoch += 1
            fences.begin(epoch, there)
            for one in there:
                asked[one].append(epoch)
            given_out.append(p.Fence(0, epoch))
            tell(fences.submit(given_out[-1]))
        elif step == "answer" and asked[host]:
            answer = asked[host].pop(0)
            voided[host] = max(voided[host], answer)
            tell(fences.on_fenced(host, answer))
        elif step == "lose":
            there.discard(host)
            tell(fences.on_node_lost(host))
    for host in there:
        for answer in asked[host]:
            voided[host] = answer
            tell(fences.on_fenced(host, answer))
    assert told == given_out
