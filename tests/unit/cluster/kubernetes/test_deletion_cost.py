"""Which worker a Deployment deletes first."""

from elastic_daemon.cluster.kubernetes.decisions import DELETION_COST_ANNOTATION as COST
from elastic_daemon.cluster.kubernetes.decisions import Pod, plan_worker_patches


def test_a_worker_costs_as_much_as_it_has_ranks() -> None:
    pods = [
        Pod("full", node="a"),
        Pod("named", node="b"),
        Pod("left", node="c", annotations={COST: "2"}),
        Pod("unchanged", node="d", annotations={COST: "1"}),
        Pod("spare", node="e"),
        Pod("draining", node="f", terminating=True),
    ]
    patches = plan_worker_patches(pods, ["a", "a", "named", "d", "f"])
    assert {patch.pod.name: patch.annotations[COST] for patch in patches} == {"full": "2", "named": "1", "left": None}
