"""When whole steps of an epoch run as CUDA graphs, when in pieces, and when a graph is captured.

All ranks of a group count the same steps, and so decide alike without a word.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Hashable, Sequence
from enum import Enum, auto
from typing import Protocol, TypeVar

STEPS_BEFORE_CAPTURE = 1
"""So many steps of a size run without a graph, and an epoch's first: after a fault clients get a token first, and many
a size comes once. They are also the warm-up that a capture needs with this group."""
TIMED_STEP_INTERVAL = 8192
"""Of so many steps two run without a graph that holds collectives: `device_times` measures one between them, up to the
next. These two take as long as twenty others: a quarter of a percent."""
CAPTURE_BACKOFF_FACTOR = 8
"""So many steps of a size run without a graph after its capture has failed, and that many times more each time."""
MAX_PADDING_STEPS = 100
"""Steps of a size are padded to a larger one until that has added up to the tokens of so many of them. An estimate: its
own graph costs two steps without one, some twenty others, and experts pass over padding. Sizes are eight tokens apart,
so that a load that varies would else have dozens captured in the first seconds of an epoch."""


class BatchDescriptor(Hashable, Protocol):
    @property
    def num_tokens(self) -> int: ...


BatchT = TypeVar("BatchT", bound=BatchDescriptor)


class GraphAction(Enum):
    FALLBACK = auto()
    REPLAY = auto()
    CAPTURE = auto()
    """And then replay."""


class CaptureSchedule:
    """Of one epoch."""

    def __init__(self) -> None:
        self._step_count = 0
        self._seen: Counter[Hashable] = Counter()
        self._failures: Counter[Hashable] = Counter()
        self._padding: defaultdict[Hashable, float] = defaultdict(float)

    def choose_padded_size(self, sizes: Sequence[BatchT], captured: Container[BatchT]) -> BatchT:
        """As what a step of the first of `sizes` is to run. The others have room for it, and ascend.

        It takes the next graph that there is, or has one made for all sizes up to the next power of two.
        """
        own = sizes[0]
        if own in captured:
            return own
        power = 1 << (own.num_tokens - 1).bit_length()
        shared = [at for at, size in enumerate(sizes) if size.num_tokens <= power and not self._failures[size]][-1:]
        larger = next((at for at in range(1, len(sizes)) if at in shared or sizes[at] in captured), None)
        if larger is None:
            return own
        self._padding[own] += sizes[larger].num_tokens / own.num_tokens - 1
        if self._padding[own] > MAX_PADDING_STEPS * CAPTURE_BACKOFF_FACTOR ** self._failures[own]:
            return own
        return self.choose_padded_size(sizes[larger:], captured)

    def next_action(self, size: Hashable, capturable: bool, captured: bool) -> GraphAction:
        """How the next step is to run. `whole`: it could be a graph; `captured`: there is one for this `size`."""
        self._step_count += 1
        if not capturable or self._step_count % TIMED_STEP_INTERVAL < 2:
            return GraphAction.FALLBACK
        if captured:
            return GraphAction.REPLAY
        self._seen[size] += 1
        return GraphAction.CAPTURE if self._seen[size] > STEPS_BEFORE_CAPTURE else GraphAction.FALLBACK

    def record_failure(self, size: Hashable) -> int:
        """Some rank could not capture it, perhaps for a passing lack of memory. Returns after how many of its steps
        all try again."""
        self._failures[size] += 1
        steps: int = CAPTURE_BACKOFF_FACTOR ** self._failures[size]
        self._seen[size] = STEPS_BEFORE_CAPTURE - steps
        return steps
