"""Replicas agree on a Hugging Face commit through a Lease."""

import asyncio

import pytest

from elastic_daemon.cluster.kubernetes.shared_commit import agree_on_commit
from elastic_daemon.errors import StartError
from tests.support.kubernetes_api import FakeApiServer


@pytest.fixture
def api(tmp_path, monkeypatch):
    monkeypatch.setattr("elastic_daemon.cluster.kubernetes.shared_commit.RETRY_S", 0.01)
    with FakeApiServer(tmp_path) as server:
        for name, value in server.add_pod("pod", {}).items():
            monkeypatch.setenv(name, value)
        # As the chart creates it.
        server.leases["commit"] = {"metadata": {"name": "commit", "uid": "1", "resourceVersion": "0"}, "spec": {}}
        yield server


def agree(proposal, model="org/model", revision="", timeout_s=30):
    return agree_on_commit("commit", model, revision, proposal, timeout_s)


async def test_pods_that_start_together_or_later_serve_one_commit(api):
    assert await agree("") == ""
    [commit] = set(await asyncio.gather(*(agree(letter * 40) for letter in "abcd")))
    assert await agree("") == await agree("e" * 40) == commit


async def test_a_rollout_to_another_revision_leaves_the_old_pods_their_commit(api):
    await agree("a" * 40)
    assert await agree("b" * 40, revision="v2") == "b" * 40
    assert await agree("c" * 40) == "a" * 40


async def test_a_pod_does_not_choose_a_commit_without_the_api_server(api):
    api.unreachable.add("pod")
    with pytest.raises(StartError):
        await agree("a" * 40, timeout_s=0.1)
