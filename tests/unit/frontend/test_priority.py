"""Priorities in the admission queue, in one and in several API servers."""

import contextvars
import copy
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from starlette.datastructures import Headers

from elastic_daemon.api.route_policy import ROUTE_POLICIES
from elastic_daemon.frontend.middleware.admission_gate import read_priority
from elastic_daemon.frontend.requests import priority as priority_module
from elastic_daemon.frontend.requests.admission import (
    MIN_RATE_WINDOW_S,
    AdmissionLimits,
    AdmissionQueue,
    SharedRequestCounts,
)


class Servers:
    """The queues of several API servers. `displaced` has the ids of the engine requests that they have failed."""

    def __init__(self, count=1, max_waiting=2, queue_timeout_s=600.0):
        self.limits, self.displaced = AdmissionLimits(max_waiting, queue_timeout_s), []
        self.shared = SharedRequestCounts(count)
        self.queues = [AdmissionQueue(self._fork(index)) for index in range(count)]

    def _fork(self, index):
        counts = copy.copy(self.shared)
        counts.set_process_index(index)
        return counts

    def send(self, ids, priority, server=0, now=0.0, valid=True):
        """Send a request with one choice for each of `ids`, and return whether it is admitted."""
        queue = self.queues[server]

        def handle():
            finish = queue.start_http_request(now, self.displaced.extend, admitted=False)
            admitted = queue.reserve_batch(len(ids), self.limits, now, priority) is None
            self.poll()
            for request_id in ids if admitted and valid else ():
                queue.add(request_id)
            finish()
            return admitted

        admitted = contextvars.copy_context().run(handle)
        self.poll()
        return admitted

    def poll(self):
        for queue in self.queues:
            queue.displace_excess(self.limits.max_waiting)


def test_newest_of_the_least_urgent_is_displaced():
    servers = Servers(max_waiting=3)
    assert servers.send("a", 10) and servers.send("b", 10) and servers.send("c", 5)
    assert not servers.send("d", 10) and not servers.send("e", 11)
    assert servers.send("f", 9) and servers.displaced == ["b"]
    assert servers.send("g", -100) and servers.displaced == ["b", "a"]
    assert (servers.queues[0].waiting, servers.queues[0].num_rejected) == (3, 4)


def test_batches_are_admitted_and_displaced_as_a_whole():
    servers = Servers(max_waiting=3)
    assert servers.send("ab", 10) and servers.send("c", 0)
    assert not servers.send("def", 5) and not servers.displaced
    assert servers.send("g", 5) and sorted(servers.displaced) == ["a", "b"]


def test_invalid_request_displaces_nothing():
    servers = Servers(2)
    assert servers.send("a", 10) and servers.send("b", 10, server=1)
    assert servers.send("c", -1, valid=False)
    assert not servers.displaced and servers.queues[0].total_waiting == 2


def test_batch_with_tokens_is_kept_but_blocks_no_urgent_request():
    servers = Servers(max_waiting=3)
    assert servers.send("abc", 10)
    servers.queues[0].on_first_token("a", 0.0)
    assert [servers.send(name, 0) for name in "defg"] == [True, True, True, False]
    assert not servers.displaced


@pytest.mark.parametrize("shared", [2, 4096])
def test_request_in_another_server_is_displaced(shared, monkeypatch):
    monkeypatch.setattr(priority_module, "MAX_SHARED_PRIORITIES", shared)
    servers = Servers(2, max_waiting=4)
    assert all(servers.send(name, 10) for name in "abc") and servers.send("d", 10, server=1)
    assert servers.send("e", 0) and servers.displaced == ["d"]


def test_crashed_server_leaves_nothing_to_displace():
    servers = Servers(2)
    assert servers.send("a", 10, server=1) and servers.send("b", 10, server=1)
    servers.shared.reset(1)
    servers.queues.pop()
    assert [servers.send(name, 0) for name in "cde"] == [True, True, False]


def test_wait_estimate_counts_only_requests_ahead():
    servers = Servers(max_waiting=100, queue_timeout_s=30.0)
    (queue,) = servers.queues
    queue.dequeue_rate.set_serving(True, 0.0)
    assert all(servers.send(name, 10) for name in "abcdefgh")
    assert not servers.send("i", 10, now=MIN_RATE_WINDOW_S)
    assert queue.rejection_reason(servers.limits, MIN_RATE_WINDOW_S, 0) is None
    assert servers.send("j", 9, now=MIN_RATE_WINDOW_S) and not servers.displaced


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(-3, 3), st.booleans()), max_size=40))
def test_queue_keeps_the_most_urgent_requests(steps):
    servers, expected, sent = Servers(3, max_waiting=4), [], {}
    for name, (server, priority, abort) in zip(map(str, itertools.count()), steps, strict=False):
        if servers.send([name], priority, server):
            sent[name] = priority
        expected = sorted([*expected, priority])[:4]
        if abort and name in sent:
            servers.queues[server].remove([name])
            expected.remove(sent.pop(name))
        assert sorted(sent[name] for name in sent.keys() - servers.displaced) == expected
        assert servers.queues[0].total_waiting == len(expected)


@pytest.mark.parametrize(
    ("path", "header", "content", "expected"),
    [
        ("/v1/completions", None, {"priority": -5}, -5),
        ("/v1/completions", None, {"priority": "7"}, 7),
        ("/v1/completions", None, {"priority": [1]}, 0),
        ("/v1/completions", None, None, 0),
        ("/v1/completions", "3", {"priority": -5}, 3),
        ("/v1/completions", "high", {"priority": -5}, -5),
        ("/v1/completions", "9" * 30, {}, (1 << 63) - 1),
        ("/v1/chat/completions/batch", "3", {"priority": -5}, -5),
        ("/v1/messages", None, {"priority": -5}, 0),
        ("/v1/messages", "3", {}, 3),
    ],
)
def test_read_priority(path, header, content, expected):
    headers = Headers({} if header is None else {"X-Vllm-Priority": header})
    assert read_priority(ROUTE_POLICIES[path], headers, content) == expected
