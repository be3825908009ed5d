"""A seeded simulation of conversations on ranks with real block caches, which share no code with the prefix index."""

import heapq
import random
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass, field
from itertools import count

from elastic_daemon.frontend.requests.ledger import Ledger
from elastic_daemon.frontend.requests.prefix_index import PrefixKeys
from elastic_daemon.frontend.requests.rebalance import rebalance_waiting
from elastic_daemon.frontend.requests.routing import RankCapacity

BLOCK, STEP_TOKENS = 16, 2048


@dataclass(frozen=True)
class Workload:
    """Each client holds `conversations` in a row. Times are in steps, and lengths in tokens."""

    ranks: int = 4
    clients: int = 8
    conversations: int = 1
    turns: int = 8
    system_prompts: int = 1  # each conversation begins with a random one
    system_tokens: int = 0
    first_tokens: int = 390
    turn_tokens: int = 150
    output_tokens: int = 20
    keeps_output: bool = True
    max_pause: int = 100
    max_seqs: int = 256
    cache_tokens: int = 1_000_000


@dataclass
class Rank:
    blocks: OrderedDict = field(default_factory=OrderedDict)
    waiting: deque = field(default_factory=deque)
    running: set = field(default_factory=set)


def block_hashes(tokens):
    key = 0
    return [key := hash((key, *tokens[start : start + BLOCK])) for start in range(0, len(tokens) - BLOCK + 1, BLOCK)]


class Simulation:
    """`policy` is "routed", "pinned" (by conversation, or by system prompt if there are several) or "load"."""

    def __init__(self, workload, policy, seed):
        self.workload, self.policy, self.seed = workload, policy, seed
        self.ledger, self.ranks, self.events, self.numbers, self.now = Ledger(), {}, [], count(), 0
        self.cached_tokens = self.prompt_tokens = self.max_in_flight = 0
        self.served = Counter()
        for rank in range(workload.ranks):
            self.join(rank)
        rng = random.Random(seed)
        self.system_prompts = [list(rng.randbytes(workload.system_tokens)) for _ in range(workload.system_prompts)]
        self.clients = [self.client(index) for index in range(workload.clients)]
        for index in range(workload.clients):
            self.resume_client(index, rng.uniform(0, workload.max_pause))

    @property
    def hit_rate(self):
        return self.cached_tokens / self.prompt_tokens

    def at(self, delay, action):
        heapq.heappush(self.events, (self.now + delay, next(self.numbers), action))

    def resume_client(self, index, delay):
        self.at(delay, lambda: next(self.clients[index], None))

    def run(self):
        while self.events:
            self.now, _, action = heapq.heappop(self.events)
            action()
        assert not len(self.ledger)
        return self

    def client(self, index):
        workload, rng = self.workload, random.Random(f"{self.seed} {index}")
        for _ in range(workload.conversations):
            system = rng.randrange(workload.system_prompts)
            home = (system if workload.system_prompts > 1 else index) % workload.ranks
            prompt = self.system_prompts[system] + list(rng.randbytes(workload.first_tokens))
            for _ in range(workload.turns):
                output = list(rng.randbytes(rng.randint(workload.output_tokens // 2, workload.output_tokens * 3 // 2)))
                self.submit(prompt, (prompt, output, index, rng.uniform(0, workload.max_pause)), home)
                yield
                prompt = prompt + (output if workload.keeps_output else []) + list(rng.randbytes(workload.turn_tokens))

    def submit(self, prompt, request, home):
        prefix = None if self.policy == "load" else PrefixKeys(prompt)
        is_pinned = self.policy == "pinned" and home in self.ranks
        owner = home if is_pinned else self.ledger.loads.route(list(self.ranks), len(prompt), False, 0, prefix)
        self.ledger.admit(name := f"r{next(self.numbers)}", request, owner, len(prompt), is_pinned, prefix=prefix)
        self.max_in_flight = max(self.max_in_flight, self.ledger.count_owned(owner))
        self.send(name)

    def send(self, name):
        entry = self.ledger.get(name)
        self.ranks[entry.owner].waiting.append(entry.attempt_id)
        self.schedule(entry.owner)

    def schedule(self, owner):
        rank = self.ranks[owner]
        while rank.waiting and len(rank.running) < self.workload.max_seqs:
            if (entry := self.ledger.attempts.get(attempt := rank.waiting.popleft())) is None:
                continue
            prompt, output, _, _ = entry.request
            hits = self.cache(rank, prompt)
            self.cached_tokens, self.prompt_tokens = self.cached_tokens + hits, self.prompt_tokens + len(prompt)
            self.served[owner] += 1
            rank.running.add(attempt)
            steps, rest = 1 + (len(prompt) - hits) // STEP_TOKENS, output[len(entry.output_token_ids) :]
            self.at(steps, lambda a=attempt, tokens=rest[:-1]: self.ledger.record_tokens(a, owner, tokens, False))
            self.at(steps + len(output), lambda a=attempt, tokens=rest[-1:]: self.finish(a, owner, tokens))
        self.ledger.loads[owner].running = len(rank.running)

    def cache(self, rank, tokens):
        """Put the tokens into the rank's cache, and return how many were there."""
        hashes = block_hashes(tokens)
        hits = next((index for index, key in enumerate(hashes) if key not in rank.blocks), len(hashes))
        for key in reversed(hashes):
            rank.blocks[key] = None
            rank.blocks.move_to_end(key)
        while len(rank.blocks) > self.workload.cache_tokens // BLOCK:
            rank.blocks.popitem(last=False)
        return hits * BLOCK

    def finish(self, attempt, owner, tokens):
        if (entry := self.ledger.record_tokens(attempt, owner, tokens, True)) is None:
            return
        prompt, output, client, pause = entry.request
        self.cache(self.ranks[owner], prompt + output)
        self.ranks[owner].running.remove(attempt)
        self.schedule(owner)
        for move in rebalance_waiting(self.ledger, list(self.ranks)):
            self.ranks[move.previous_owner].running.discard(move.attempt_id)
            self.send(move.request_id)
            self.schedule(move.previous_owner)
        self.resume_client(client, pause)

    def join(self, rank):
        self.ranks[rank] = Rank()
        self.ledger.loads[rank].capacity = RankCapacity(self.workload.max_seqs, STEP_TOKENS, self.workload.cache_tokens)

    def lose(self, rank):
        del self.ranks[rank]
        self.ledger.orphan_requests([rank])
        for name in self.ledger.assign_orphans(list(self.ranks)):
            self.send(name)
