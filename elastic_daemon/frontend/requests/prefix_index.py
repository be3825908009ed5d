"""Estimates the contents of each rank's prefix cache from the requests that the rank was sent.

A key identifies the tokens up to a position, and is chained to the previous key like vLLM's block hashes. One key per
block would take milliseconds for a long prompt, so a sequence has only a few dozen:

- *Checkpoints* are at fixed positions, four per doubling of the length. They find at least 80% of any long shared
  prefix.
- *Tail* keys lead from the last checkpoint to the end of the sequence, in halving steps. A longer sequence finds that
  end by binary search, so the next turn of a conversation matches to within `MIN_STEP` tokens.

Keys only affect routing: a false match costs a prefill, and can never expose another request's cache.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, filterfalse, pairwise

MIN_STEP = 16
"""The resolution of the index in tokens, which is vLLM's default block size on GPUs."""

EXACT_TOKENS, SAMPLES_PER_KEY = 2048, 8
"""Keys cover every token up to `EXACT_TOKENS`, and evenly spaced samples after that. Sequences that diverge for good
are still told apart, but a substitution of a few tokens can go unnoticed."""

MAX_KEYS = 16384
"""The limit per rank, about 1.5 MiB. It covers a million tokens of KV cache with prompts of a thousand tokens."""

_STEPS = [64] * 4 + [64 << doubling for doubling in range(24) for _ in range(4)]
_CHECKPOINTS = [0, *accumulate(_STEPS)]


class PrefixKeys:
    """The keys of one request's prompt and output, computed on demand.

    Requests share a prefix only within a `namespace`. `mm_items` are the (offset, hash) of multimodal inputs, whose
    placeholder tokens are all alike. `max_cached_tokens` limits how much of the prompt may come from the cache.
    """

    __slots__ = ("_checkpoints", "_mm_items", "_prompt", "_tails", "max_cached_tokens", "output")

    def __init__(
        self,
        prompt: Sequence[float],
        namespace: Hashable = None,
        mm_items: Sequence[tuple[int, str]] = (),
        max_cached_tokens: int | None = None,
    ) -> None:
        self._prompt, self._mm_items, self.max_cached_tokens = prompt, sorted(mm_items), max_cached_tokens
        self.output: Sequence[int] = ()
        """The generated tokens. The sequence may grow."""
        self._checkpoints = [hash(("prefix", namespace))]  # string hashes are salted against crafted collisions
        self._tails: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._prompt) + len(self.output)

    @property
    def readable_tokens(self) -> int:
        """The number of tokens that may come from the cache. A resumed request has delivered its prompt logprobs."""
        return len(self) if self.output or self.max_cached_tokens is None else min(self.max_cached_tokens, len(self))

    def checkpoints(self, length: int) -> list[int]:
        """Return the checkpoint keys of the first `length` tokens. The first one stands for the empty prefix."""
        keys, count = self._checkpoints, bisect_right(_CHECKPOINTS, length)
        for start, end in pairwise(_CHECKPOINTS[len(keys) - 1 : count]):
            keys.append(self._hash(keys[-1], start, end))
        return keys[:count]

    def tail_key(self, parent: int, start: int, end: int) -> int:
        """Return the key at `end`, given the key `parent` at `start`."""
        if end not in self._tails:
            self._tails[end] = self._hash(parent, start, end)
        return self._tails[end]

    def weighted_keys(self, with_tails: bool = True) -> list[tuple[int, int]]:
        """Return the (key, tokens) to store, parents first. Tail keys count no tokens, because they overlap.

        The prompt has its own tail, because the next turn may omit the output, as it does with reasoning.
        """
        checkpoints = self.checkpoints(len(self))
        keys = list(zip(checkpoints[1:], _STEPS, strict=False))
        for length in {len(self._prompt), len(self)} if with_tails else ():
            depth = bisect_right(_CHECKPOINTS, length) - 1
            key, start = checkpoints[depth], _CHECKPOINTS[depth]
            while length - start >= MIN_STEP:
                end = start + (1 << (length - start).bit_length() - 1)
                key, start = self.tail_key(key, start, end), end
                keys.append((key, 0))
        return keys

    def _hash(self, parent: int, start: int, end: int) -> int:
        stride = 1 if end <= EXACT_TOKENS else (end - start) // SAMPLES_PER_KEY | 1  # odd, in case tokens are periodic
        tokens = tuple(self._prompt[start:end:stride])
        if end > (offset := len(self._prompt)):
            tokens += tuple(self.output[start + len(tokens) * stride - offset : end - offset : stride])
        if items := self._mm_items:
            return hash((parent, tokens, *items[bisect_left(items, (start,)) : bisect_left(items, (end,))]))
        return hash((parent, tokens))


class PrefixIndex:
    """The keys that one rank has presumably cached. As in vLLM, the least recently used go first, from the end."""

    __slots__ = ("keys", "num_tokens")

    def __init__(self) -> None:
        self.keys: dict[int, int] = {}
        """The tokens of each key, oldest first. The garbage collector skips a plain dict of integers."""
        self.num_tokens = 0

    def add(self, prefix: PrefixKeys, max_tokens: int | None, with_tails: bool = True) -> list[int]:
        """Store or refresh a sequence in a cache of `max_tokens`, and return the keys that are new."""
        keys, added = self.keys, []
        for key, tokens in reversed(prefix.weighted_keys(with_tails)):
            if keys.pop(key, None) is None:
                added.append(key)
                self.num_tokens += tokens
            keys[key] = tokens
        self._evict(max_tokens or math.inf)
        return added

    def count_matching(self, prefix: PrefixKeys) -> int:
        """Return the tokens up to the last checkpoint that this rank has."""
        return _CHECKPOINTS[_find_depth(prefix.checkpoints(prefix.readable_tokens), self)]

    def discard(self, keys: Sequence[int]) -> None:
        for key in keys:
            self.num_tokens -= self.keys.pop(key, 0)

    def _evict(self, max_tokens: float) -> None:
        excess_tokens, excess_keys = self.num_tokens - max_tokens, len(self.keys) - min(max_tokens / MIN_STEP, MAX_KEYS)
        if excess_tokens <= 0 and excess_keys <= 0:
            return
        evicted = []
        for key, tokens in self.keys.items():
            evicted.append(key)
            excess_tokens -= tokens
            if excess_tokens <= 0 and excess_keys <= len(evicted):
                break
        self.discard(evicted)


@dataclass(frozen=True)
class PrefixMatch:
    """The ranks by the number of tokens that they have cached, and the last `key` of the longest match."""

    ranks_by_tokens: dict[int, list[int]]
    key: int | None

    @property
    def tokens(self) -> int:
        return max(self.ranks_by_tokens)


def _find_depth(checkpoints: list[int], index: PrefixIndex) -> int:
    """Return the position of the last checkpoint in an index. One that has a key also has its parents."""
    backwards = checkpoints[:0:-1]
    return len(backwards) - bisect_left(backwards, True, key=index.keys.__contains__)


def has_longer_match(prefix: PrefixKeys, index: PrefixIndex, others: Iterable[PrefixIndex]) -> bool:
    """Return whether one of `others` has more of the request's checkpoints than `index`."""
    checkpoints = prefix.checkpoints(prefix.readable_tokens)
    if (depth := _find_depth(checkpoints, index) + 1) == len(checkpoints):
        return False
    following = checkpoints[depth]
    return any([following in other.keys for other in others])  # noqa: C419 - usually none has, and a list is faster


def _group_by_checkpoint(checkpoints: list[int], indexes: Mapping[int, PrefixIndex]) -> dict[int, list[int]]:
    """Return the ranks by the position of their last checkpoint."""
    # Most ranks have what the first one has: nothing, or a system prompt. Only the others are searched.
    depth, others = _find_depth(checkpoints, next(iter(indexes.values()))), []
    if depth:
        last = checkpoints[depth]
        others += [rank for rank, index in indexes.items() if last not in index.keys]
    if depth < len(checkpoints) - 1:
        following = checkpoints[depth + 1]
        others += [rank for rank, index in indexes.items() if following in index.keys]
    ranks_by_tokens = {_CHECKPOINTS[depth]: list(filterfalse(set(others).__contains__, indexes))}
    for rank in others:
        ranks_by_tokens.setdefault(_CHECKPOINTS[_find_depth(checkpoints, indexes[rank])], []).append(rank)
    return ranks_by_tokens


def match_prefix(prefix: PrefixKeys, indexes: Mapping[int, PrefixIndex]) -> PrefixMatch:
    """Look a request up in each rank's index. Only the ranks with the most checkpoints are searched for a tail."""
    length = prefix.readable_tokens
    checkpoints = prefix.checkpoints(length)
    ranks_by_tokens = _group_by_checkpoint(checkpoints, indexes)
    start = max(ranks_by_tokens)
    depth = bisect_left(_CHECKPOINTS, start)
    key, step = checkpoints[depth], _STEPS[depth]
    while (step := step // 2) >= MIN_STEP:
        if start + step <= length:
            child, ranks = prefix.tail_key(key, start, start + step), ranks_by_tokens[start]
            if holders := [rank for rank in ranks if child in indexes[rank].keys]:
                if len(holders) < len(ranks):
                    ranks_by_tokens[start] = [rank for rank in ranks if child not in indexes[rank].keys]
                else:
                    del ranks_by_tokens[start]
                key, start = child, start + step
                ranks_by_tokens[start] = holders
    return PrefixMatch(ranks_by_tokens, key if start else None)
