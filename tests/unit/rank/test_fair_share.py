"""The order in which a rank admits and preempts the sequences of groups, in seeded simulations without vLLM."""

import random
from dataclasses import dataclass
from operator import attrgetter

import pytest

from elastic_daemon.rank.engine.fair_share import SHARE, FairShare, Room

SLOTS, CACHE = 16, 16_000


@dataclass(eq=False)
class Seq:
    request_id: str
    num_tokens: int = 10
    steps: int = 10**6
    priority: int = 0
    has_output: bool = False


class Rank:
    """A block is one token, and a sequence does not grow."""

    def __init__(self, admissions_per_step=SLOTS):
        self.shares = FairShare(SLOTS, CACHE, attrgetter("priority"), attrgetter("has_output"))
        self.running, self.waiting, self.preempted, self.admissions_per_step = [], [], [], admissions_per_step

    def add(self, name, count=1, **fields):
        added = [Seq(f"{name}.{index}" if count > 1 else name, **fields) for index in range(count)]
        for seq in added if count > 1 else ():
            self.shares.add(seq.request_id, name)
        self.waiting += added
        return added

    @property
    def free(self):
        return Room(SLOTS - len(self.running), CACHE - sum(seq.num_tokens for seq in self.running))

    def count(self, group):
        return sum(self.shares.groups.get(seq.request_id) == group for seq in self.running)

    def step(self):
        plan = self.shares.plan(self.running, (), self.waiting)
        self.running, queue, admitted = plan.running, plan.queue[: self.admissions_per_step], []
        claims = [(seq, seq.num_tokens) for seq in queue if seq.request_id not in plan.surplus]
        for victim in self.shares.choose_victims(plan, claims, self.free, attrgetter("num_tokens")):
            self.running.remove(victim)
            self.waiting.insert(0, victim)
            self.preempted.append(victim.request_id)
        for seq in queue:
            if not self.free.slots or self.free.blocks < seq.num_tokens:
                break
            self.waiting.remove(seq)
            self.running.append(seq)
            admitted.append(seq.request_id)
        self.shares.on_admitted(admitted)
        for seq in tuple(self.running):
            seq.steps, seq.has_output = seq.steps - 1, True
            if not seq.steps:
                self.running.remove(seq)
                self.shares.remove(seq.request_id)
        return admitted


@pytest.mark.parametrize("seed", range(30))
def test_no_batch_delays_a_request_and_every_batch_finishes(seed):
    rng = random.Random(seed)
    rank = Rank(rng.choice([1, 3, SLOTS]))
    rank.add("batch", rng.randint(2, 200), num_tokens=rng.choice([10, 900, 5000]), steps=rng.choice([1, 2, 20]))
    for index in range(5000):
        rank.step()
        if rng.random() < 0.5:
            (short,) = rank.add(f"short{index}", num_tokens=rng.randint(1, 3000), steps=1)
            assert short.request_id in rank.step() + rank.step()
        if not rank.shares.groups:
            break
    assert not rank.waiting and not rank.running
    assert all(name.startswith("batch") for name in rank.preempted)


def test_lone_batch_takes_every_slot_and_gives_up_the_newest():
    rank = Rank()
    rank.add("batch", 100)
    assert len(rank.step()) == SLOTS
    rank.add("single")
    assert (rank.step(), rank.step(), rank.preempted) == (["single"], [], [f"batch.{SLOTS - 1}"])


@pytest.mark.parametrize("seed", range(5))
def test_batch_keeps_its_share_under_overload(seed):
    rng, rank = random.Random(seed), Rank()
    rank.add("batch", 1000, steps=20)
    used = []
    for index in range(300):
        for copy in range(3):
            rank.add(f"single{index}-{copy}", steps=rng.randint(5, 30))
        rank.step()
        used.append(rank.count("batch"))
    assert 0.7 * SHARE * SLOTS < sum(used[100:]) / 200 <= SHARE * SLOTS


def test_batches_even_out():
    rank = Rank()
    rank.add("first", 500, steps=5)
    rank.step()
    rank.add("second", 500, steps=5)
    assert rank.step() == ["second.0", "second.1"]
    for _ in range(20):
        rank.step()
    assert abs(rank.count("first") - rank.count("second")) <= 2


def test_batches_of_prefills_take_turns_with_other_requests():
    rank = Rank(admissions_per_step=1)
    rank.add("a", 50, steps=1)
    rank.add("b", 50, steps=1)
    for name in "xyz":
        rank.add(name, steps=1)
    assert "".join(rank.step()[0][0] for _ in range(10)) == "aabaxbyazb"


@pytest.mark.parametrize(("priority", "admitted"), [(-1, ["single"]), (0, ["single"]), (1, [])])
def test_surplus_yields_only_to_requests_that_are_as_urgent(priority, admitted):
    rank = Rank()
    rank.add("batch", SLOTS)
    rank.step()
    rank.add("single", priority=priority)
    assert (rank.step(), len(rank.preempted)) == (admitted, len(admitted))


def test_migrated_sequences_go_first_within_their_share():
    rank = Rank()
    rank.add("new")
    rank.add("moved", 4, has_output=True)
    assert rank.step() == ["moved.0", "moved.1", "new", "moved.2", "moved.3"]


def test_many_large_groups_leave_room_for_another_request():
    rank = Rank()
    for name in "abcdefghij":
        rank.add(name, SLOTS)
    for _ in range(3):
        rank.step()
    [other] = rank.add("other")
    rank.step()
    assert other in rank.running
