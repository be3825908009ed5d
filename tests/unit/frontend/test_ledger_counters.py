"""Whatever happens in whichever order, what the ledger counts as it goes is what its entries say."""

import random
from collections import Counter
from itertools import count
from operator import attrgetter

import pytest

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.rebalance import migrate_from_draining, rebalance_waiting
from elastic_daemon.frontend.requests.routing import RankCapacity

WEIGHTS = {
    "admit": 25,
    "deliver": 26,
    "abort": 4,
    "lose": 2,
    "explain": 3,
    "withdraw": 2,
    "place": 6,
    "share": 10,
    "drain": 2,
    "join": 3,
    "tell": 6,
}


class Schedule:
    def __init__(self, seed):
        self.random, self.ledger, self.numbers = random.Random(seed), Ledger(), count()
        self.pick, self.live, self.unexplained = self.random.choice, [], []
        self.capacity = RankCapacity(self.pick((1, 2, 5)), 64, self.pick((None, 200, 5000)), self.pick((0, 1, 2)))
        self.join()

    def join(self):
        if len(self.live) < 6:
            self.live.append(rank := next(self.numbers))
            self.ledger.loads[rank].capacity = self.capacity

    def admit(self):
        prompt, adapter = self.pick((0, 1, 10, 150)), self.random.randrange(5) if self.capacity.max_loras else 0
        owner = self.pick(
            (self.pick(self.live), self.ledger.loads.pick_least_loaded(self.live, prompt, lora_id=adapter))
        )
        stays, priority = self.random.random() < 0.1, self.pick((0, 0, -1, 3))
        self.ledger.admit(f"r{next(self.numbers)}", None, owner, prompt, stays, priority, adapter)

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
            self.unexplained.append(self.live.pop(self.random.randrange(len(self.live))))
            self.ledger.orphan_requests(self.unexplained[-1:])

    def explain(self):
        if self.unexplained and (
            culprit := self.ledger.attribute_crash(self.unexplained.pop(), self.pick((True, False)))
        ):
            self.ledger.remove(culprit)

    def withdraw(self):
        self.ledger.withdraw(self.pick(self.live), self.pick((True, False)))

    def place(self):
        self.ledger.assign_orphans(self.live)

    def share(self):
        staying = {entry.request_id for entry in self.ledger.entries if entry.pinned}
        assert staying.isdisjoint(move.request_id for move in rebalance_waiting(self.ledger, self.live))

    def drain(self):
        if len(self.live) > 1:
            migrate_from_draining(self.ledger, self.live[:1], self.live[1:])

    def tell(self):
        burden = self.ledger.loads[self.pick(self.live)]
        burden.running, burden.kv_cache_usage = self.random.randint(0, self.capacity.max_num_seqs), self.random.random()


def check(ledger, rank):
    burden, own = ledger.loads[rank], [entry for entry in ledger.entries if entry.owner == rank]
    owed = [entry for entry in own if entry.num_prefill_tokens]
    resumed = [entry for entry in owed if entry.num_resumed_tokens]
    shut_out = [entry for entry in own if entry.lora_id in burden.blocked_loras]
    for entries, counted in (
        (own, (burden.requests, burden.prefill_backlog)),
        (resumed, (burden.resumed_prefills, burden.resumed_tokens)),
        (shut_out, (burden.blocked_requests, burden.blocked_backlog)),
    ):
        assert counted == (len(entries), sum(entry.num_prefill_tokens for entry in entries))
    assert burden.new_prefills == len(owed) - len(resumed)
    assert burden.requests_by_lora == Counter(entry.lora_id for entry in own if entry.lora_id)
    assert burden.decoding_by_lora == Counter(
        entry.lora_id for entry in own if entry.lora_id and not entry.num_prefill_tokens
    )
    assert len(burden.blocked_loras) == max(len(burden.requests_by_lora) - burden.capacity.max_loras, 0)
    assert ledger._queues[rank] == sorted((entry for entry in own if entry.queue_key), key=attrgetter("queue_key"))
    assert 0 <= burden.unscheduled <= burden.waiting <= burden.requests


@pytest.mark.parametrize("seed", range(25))
def test_counters_follow_the_entries(seed):
    schedule = Schedule(seed)
    ledger = schedule.ledger
    for event in schedule.random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=250):
        getattr(schedule, event)()
        assert ledger.attempts == {entry.attempt_id: entry for entry in ledger.entries if entry.owner is not None}
        assert set(ledger.loads) == set(schedule.live)
        for rank in schedule.live:
            check(ledger, rank)
