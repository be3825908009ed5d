"""LoadSampler: the load that the autoscaler sees, without the delays that changes of the group cause."""

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.load_sampler import LATENCY_WINDOW_S, SETTLE_S, LoadSampler
from elastic_daemon.frontend.requests.routing import RankCapacity

RANKS = (1, 2)


class Group:
    """Two ranks with two batch slots each. A request is its arrival time."""

    def __init__(self) -> None:
        self.now = 100.0
        self.ledger: Ledger[float] = Ledger()
        self.sampler = LoadSampler(self.ledger, lambda arrived_at: self.now - arrived_at)
        for rank in RANKS:
            self.ledger.loads[rank].capacity = RankCapacity(2, 200, kv_cache_tokens=1000)

    def admit(self, request_id: str, rank: int = 1, tokens: int = 100) -> None:
        self.ledger.admit(request_id, self.now, rank, tokens)

    def deliver(self, request_id: str, after_s: float, rank: int = 1, finished: bool = False) -> None:
        self.now += after_s
        entry = self.ledger.record_tokens(self.ledger.get(request_id).attempt_id, rank, [7], finished)
        entry.last_token_time, entry.moved_from = self.now, None
        if len(entry.output_token_ids) == 1:
            self.sampler.on_first_token(entry, self.now)

    def sample(self, after_s: float = 0.0, held: int = 0, refused: int = 0) -> p.LoadSampled:
        self.now += after_s
        return self.sampler.sample(self.now, RANKS, held, refused)


def test_running_and_waiting_requests_count() -> None:
    group = Group()
    for request_id in "abc":
        group.admit(request_id)
    group.deliver("a", 0.1)
    group.deliver("b", 0.0)
    group.ledger.loads[1].running, group.ledger.loads[1].kv_cache_usage = 2, 0.4
    sample = group.sample(held=4)
    assert (sample.ranks, sample.batch_slots, sample.requests, sample.running) == (2, 2, 7, 2)
    assert sample.kv_caches == pytest.approx(0.6), "the waiting request will grow as large as the running ones"
    assert sample.prefill_steps == 0.5
    assert sample.queued == 0, "it may only be waiting for the current step"
    assert group.sample(after_s=1.0).queued == 1


def test_each_refusal_counts_once_and_not_if_a_change_caused_it() -> None:
    group = Group()
    assert [group.sample(refused=total).refused for total in (3, 3, 5)] == [3, 0, 2]
    group.sampler.on_group_change(group.now)
    assert group.sample(refused=9).refused == 0
    assert group.sample(after_s=SETTLE_S, refused=10).refused == 1


def test_latencies_include_requests_that_finish_between_samples_and_expire() -> None:
    group = Group()
    group.admit("a")
    group.deliver("a", 0.3)
    group.deliver("a", 0.02)
    group.deliver("a", 0.04, finished=True)
    sample = group.sample()
    assert (sample.ttft_s, sample.itl_s) == pytest.approx((0.3, 0.03))
    assert group.sample(after_s=LATENCY_WINDOW_S + 1) == p.LoadSampled(ranks=2, batch_slots=2)


def test_the_pause_of_a_group_change_is_no_latency() -> None:
    group = Group()
    group.admit("decoding")
    group.deliver("decoding", 0.1)
    group.admit("waiting")
    group.sample()
    group.sampler.on_group_change(group.now + 1.0)
    group.deliver("decoding", 5.0)
    group.deliver("waiting", 0.0)
    sample = group.sample()
    assert (sample.ttft_s, sample.itl_s) == (None, None)
    group.deliver("decoding", 0.05)
    assert group.sample().itl_s == pytest.approx(0.05)


def test_the_prefill_of_moved_requests_is_no_load() -> None:
    group = Group()
    for request_id, rank in (("moved", 3), ("slowed", 1)):
        group.admit(request_id, rank)
        group.deliver(request_id, 0.1, rank)
    group.sample()
    group.ledger.orphan_requests([3])
    group.ledger.assign_orphans(RANKS)
    group.deliver("slowed", 30.0)
    sample = group.sample()
    assert (sample.itl_s, sample.prefill_steps, sample.queued) == (None, 0, 0)


def test_there_is_no_sample_without_serving_ranks() -> None:
    assert Group().sampler.sample(100.0, (), 5, 0) is None
