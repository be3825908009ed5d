"""The fence barrier: no rank receives a fence before every worker node has fenced the epoch."""

from hypothesis import given
from hypothesis import strategies as st

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.nodes.fence_barrier import FenceBarrier

NODES = ("b", "c")


def test_single_node_releases_at_once() -> None:
    barrier = FenceBarrier()
    barrier.begin(2, ())
    barrier.submit(p.Fence(0, 2))
    assert barrier.release() == (p.Fence(0, 2),)


@given(
    st.lists(
        st.one_of(
            st.tuples(st.just("fence"), st.just("")),
            st.tuples(st.just("ack"), st.sampled_from(NODES)),
            st.tuples(st.just("lose"), st.sampled_from(NODES)),
        ),
        max_size=40,
    )
)
def test_actions_are_released_only_after_all_nodes_have_fenced(steps: list[tuple[str, str]]) -> None:
    """With acknowledgments and node losses in any order, no action is released early, reordered or dropped."""
    barrier, epoch = FenceBarrier(), 0
    alive = set(NODES)
    unacked: dict[str, list[int]] = {node: [] for node in NODES}
    fenced = dict.fromkeys(NODES, 0)
    submitted: list[p.Fence] = []
    released: list[p.Fence] = []

    def release() -> None:
        for action in barrier.release():
            assert isinstance(action, p.Fence)
            assert all(fenced[node] >= action.epoch for node in alive)
            released.append(action)

    for step, node in steps:
        if step == "fence":
            epoch += 1
            barrier.begin(epoch, alive)
            for member in alive:
                unacked[member].append(epoch)
            submitted.append(p.Fence(0, epoch))
            barrier.submit(submitted[-1])
            release()
        elif step == "ack" and unacked[node]:
            acked = unacked[node].pop(0)
            fenced[node] = max(fenced[node], acked)
            barrier.on_fenced(node, acked)
            release()
        elif step == "lose":
            alive.discard(node)
            barrier.on_node_lost(node)
            release()
    for node in alive:
        for acked in unacked[node]:
            fenced[node] = acked
            barrier.on_fenced(node, acked)
            release()
    assert released == submitted
