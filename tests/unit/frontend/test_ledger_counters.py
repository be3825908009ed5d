"""The ledger's incremental counters match its entries under random event sequences."""

import random
from collections import Counter
from itertools import count
from operator import attrgetter

import pytest

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.prefix_index import PrefixKeys
from elastic_daemon.frontend.requests.rebalance import migrate_from_draining, rebalance_waiting
from elastic_daemon.frontend.requests.routing import RankCapacity

WEIGHTS = {
    "admit": 25,
    "deliver": 26,
    "abort": 4,
    "lose": 2,
    "attribute": 3,
    "withdraw": 2,
    "assign": 6,
    "rebalance": 10,
    "drain": 2,
    "join": 3,
    "report_stats": 6,
}


class Schedule:
    def __init__(self, seed):
        self.random, self.ledger, self.numbers = random.Random(seed), Ledger(), count()
        self.pick, self.live, self.unattributed = self.random.choice, [], []
        self.capacity = RankCapacity(self.pick((1, 2, 5)), 64, self.pick((None, 200, 5000)), self.pick((0, 1, 2)))
        self.join()

    def join(self):
        if len(self.live) < 6:
            self.live.append(rank := next(self.numbers))
            self.ledger.loads[rank].capacity = self.capacity

    def admit(self):
        prompt, adapter = self.pick((0, 1, 10, 150)), self.random.randrange(5) if self.capacity.max_loras else 0
        prefix = PrefixKeys([self.random.randrange(3)] * prompt)
        owner = self.pick((self.pick(self.live), self.ledger.loads.route(self.live, prompt, False, adapter, prefix)))
        pinned, priority = self.random.random() < 0.1, self.pick((0, 0, -1, 3))
        self.ledger.admit(f"r{next(self.numbers)}", None, owner, prompt, pinned, priority, adapter, prefix)

    def deliver(self):
        if self.ledger.attempts:
            entry = self.pick(list(self.ledger.attempts.values()))
            self.ledger.record_tokens(
                entry.attempt_id, entry.owner, [7] * self.pick(range(4)), self.random.random() < 0.25
            )
            entry.last_token_time = next(self.numbers) / 10

    def abort(self):
        self.ledger.remove(self.pick([*self.ledger, "unknown"]))

    def lose(self):
        if len(self.live) > 1:
            self.unattributed.append(self.live.pop(self.random.randrange(len(self.live))))
            self.ledger.orphan_requests(self.unattributed[-1:])

    def attribute(self):
        if self.unattributed and (
            culprit := self.ledger.suspects.attribute_crash(self.unattributed.pop(), self.pick((True, False)))
        ):
            self.ledger.remove(culprit)

    def withdraw(self):
        self.ledger.withdraw(self.pick(self.live), self.pick((True, False)))

    def assign(self):
        self.ledger.assign_orphans(self.live)

    def rebalance(self):
        pinned = {entry.request_id for entry in self.ledger.entries if entry.pinned}
        assert pinned.isdisjoint(move.request_id for move in rebalance_waiting(self.ledger, self.live))

    def drain(self):
        if len(self.live) > 1:
            migrate_from_draining(self.ledger, self.live[:1], self.live[1:])

    def report_stats(self):
        load = self.ledger.loads[self.pick(self.live)]
        load.running, load.kv_cache_usage = self.random.randint(0, self.capacity.max_num_seqs), self.random.random()


def check(ledger, rank):
    load, owned = ledger.loads[rank], [entry for entry in ledger.entries if entry.owner == rank]
    prefilling = [entry for entry in owned if entry.load.num_prefill_tokens]
    resumed = [entry for entry in prefilling if entry.num_resumed_tokens]
    blocked = [entry for entry in owned if entry.load.lora_id in load.blocked_loras]
    for entries, counted in (
        (owned, (load.requests, load.prefill_backlog)),
        (resumed, (load.resumed_prefills, load.resumed_tokens)),
        (blocked, (load.blocked_requests, load.blocked_backlog)),
    ):
        assert counted == (len(entries), sum(entry.load.num_prefill_tokens for entry in entries))
    assert load.cached_backlog == sum(entry.cache.num_cached_tokens for entry in prefilling) <= load.prefill_backlog
    assert load.prefixes.num_tokens == sum(load.prefixes.keys.values())
    assert load.new_prefills == len(prefilling) - len(resumed)
    assert load.requests_by_lora == Counter(entry.load.lora_id for entry in owned if entry.load.lora_id)
    assert load.decoding_by_lora == Counter(
        entry.load.lora_id for entry in owned if entry.load.lora_id and not entry.load.num_prefill_tokens
    )
    assert len(load.blocked_loras) == max(len(load.requests_by_lora) - load.capacity.max_loras, 0)
    assert ledger.queues._queues[rank] == sorted(
        (entry for entry in owned if entry.load.queue_key), key=attrgetter("load.queue_key")
    )
    assert 0 <= load.unscheduled <= load.waiting <= load.requests


@pytest.mark.parametrize("seed", range(25))
def test_counters_match_entries(seed):
    schedule = Schedule(seed)
    ledger = schedule.ledger
    for event in schedule.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=250):
        getattr(schedule, event)()
        assert ledger.attempts == {entry.attempt_id: entry for entry in ledger.entries if entry.owner is not None}
        assert set(ledger.loads) == set(schedule.live)
        for rank in schedule.live:
            check(ledger, rank)
