"""What the ledger knows about one request in flight. Each group of fields names the module that maintains it."""

from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from elastic_daemon.frontend.requests.origin import Origin
from elastic_daemon.frontend.requests.prefix_index import PrefixKeys

TOKENS_TO_CLEAR_STRIKE = 16
"""An overflow repeats at about the same position. Non-finite logits this many tokens later have another cause."""


@dataclass(slots=True)
class LoadShare:
    """A request's part of its owner's load, and its place in that rank's queue (`rank_queues.py`)."""

    priority: int  # lowest first, under priority scheduling
    lora_id: int  # 0 without an adapter
    admission_index: int
    num_prefill_tokens: int = 0  # 0 once the owner has delivered a token
    queue_key: tuple[int, ...] = ()  # empty once presumed scheduled


@dataclass(slots=True)
class CachedBlocks:
    """Where a request's KV blocks presumably are (`cache_tracker.py`)."""

    prefix: PrefixKeys | None  # None without prefix caching
    num_cached_tokens: int = 0  # expected in the owner's prefix cache at the start of this attempt
    added_keys: Sequence[int] = ()  # the keys that this attempt added to the owner's prefix index
    pool_nodes: frozenset[str] = frozenset()  # the nodes whose KV pool has blocks from its earlier owners
    prompt_hashes: bytes = b""  # from its first owner, for the next ones (`packed_prompt.py`)
    is_restoring: bool = False  # its owner is expected to load it from the KV pool, and has delivered no token yet


@dataclass(slots=True)
class Suspicion:
    """The evidence that a request crashes its owners (`poison.py`)."""

    deaths: int = 0  # of owners, since the last token
    crashes: int = 0  # of owners, since suspicion was last cleared
    last_dead_owner: int | None = None  # set until it is known whether that owner crashed
    last_crashed_owner: int | None = None
    group: str | None = None  # shared by the prompts and choices of one HTTP request


class Strike(NamedTuple):
    """`incarnation` computed non-finite logits after `num_output_tokens`, and a check found no corruption.

    `non_finite.py` sets and clears it.
    """

    incarnation: int
    num_output_tokens: int


@dataclass(slots=True)
class Trust:
    """When a request got its tokens, and which of them must be computed again (`distrust.py`)."""

    times: array[float] = field(default_factory=lambda: array("d"))
    counts: array[int] = field(default_factory=lambda: array("i"))  # of its output tokens at these times
    unconfirmed: array[int] | None = None  # the client has these after `output_token_ids`


@dataclass(slots=True)
class LedgerEntry[R]:
    """One request in flight."""

    request_id: str
    request: R
    owner: int | None
    """The incarnation that computes the request, or None for an orphan."""
    attempt_id: str
    num_prompt_tokens: int
    admission_epoch: int  # after a later loss, it keeps the blocks that new requests no longer get
    pinned: bool  # exempt from rebalancing
    load: LoadShare
    cache: CachedBlocks
    suspicion: Suspicion = field(default_factory=Suspicion)
    origin: Origin = Origin.CLIENT
    trust: Trust | None = None  # most requests end before they need one
    strike: Strike | None = None
    output_token_ids: array[int] = field(default_factory=lambda: array("i"))
    """Not a list: up to 100 million tokens in total would take gigabytes, and seconds per garbage collection."""
    attempts: int = 1
    num_resumed_tokens: int = 0  # output tokens at the start of this attempt
    last_token_time: float = 0.0
    fast_path: bool = False  # further tokens need no bookkeeping besides being appended
    moved_from: int | None = None  # the lost or draining incarnation that it left, until its next token

    @property
    def has_strike(self) -> bool:
        """True until it is well past its last strike. Meanwhile, its attempts avoid that rank and all cached blocks."""
        strike = self.strike
        return strike is not None and len(self.output_token_ids) < strike.num_output_tokens + TOKENS_TO_CLEAR_STRIKE

    @property
    def num_tokens(self) -> int:
        return self.num_prompt_tokens + len(self.output_token_ids)
