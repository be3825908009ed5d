"""The Hugging Face commit that a new head takes from the Lease."""

from elastic_daemon.cluster.kubernetes import decisions
from elastic_daemon.cluster.kubernetes.decisions import TERM_ANNOTATION, Lease, Observation, Pod

RELEASED = Lease("uid", "7", None, 3, model=decisions.describe_model("config", "abc"))
PODS = [Pod("new"), Pod("old", annotations={TERM_ANNOTATION: "3"})]


def test_commit_outlasts_a_handover():
    claim = decisions.campaign("old_head", Observation(RELEASED, 0.0, 0.0), PODS, 3)
    assert [decisions.get_served_commit("config", lease, PODS) for lease in (RELEASED, claim)] == ["abc", "abc"]


def test_other_settings_and_a_new_installation_resolve_the_branch():
    assert decisions.get_served_commit("other", RELEASED, PODS) == ""
    assert decisions.get_served_commit("config", RELEASED, PODS[:1]) == ""
    assert decisions.get_served_commit("config", Lease(), PODS) == ""
