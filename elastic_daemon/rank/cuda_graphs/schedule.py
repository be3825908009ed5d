"""Decides for each step of an epoch whether to capture a CUDA graph, replay one, or run without.

All ranks of a group count the same steps, so they decide alike without communicating.
"""

from collections import Counter, defaultdict
from collections.abc import Container, Hashable, Sequence
from enum import Enum, auto
from typing import Protocol

STEPS_BEFORE_CAPTURE = 1
"""Eager steps of each size before its capture. After a fault, clients get a token first, and many sizes occur only
once. These steps are also the warm-up that a capture needs with a new group."""
TIMED_STEP_INTERVAL = 8192
"""Two steps in each interval run without graphs that contain collectives, so that `DeviceTimer` can time one. They take
as long as twenty normal steps, which is 0.25 %."""
CAPTURE_BACKOFF_FACTOR = 8  # a size is retried after 8 steps, then 64, and so on
MAX_PADDING_STEPS = 100
"""A size is padded to a larger graph until the padding adds up to this many of its steps. This is an estimate: its own
graph costs two eager steps, or about twenty normal ones, and experts skip padding. Sizes are eight tokens apart, so a
varying load would otherwise capture dozens of graphs in the first seconds of an epoch."""


class BatchDescriptor(Hashable, Protocol):
    @property
    def num_tokens(self) -> int: ...


class GraphAction(Enum):
    FALLBACK = auto()
    REPLAY = auto()
    CAPTURE = auto()  # and then replay


class CaptureSchedule:
    """The capture decisions of one epoch."""

    def __init__(self) -> None:
        self._step_count = 0
        self._seen: Counter[Hashable] = Counter()
        self._failures: Counter[Hashable] = Counter()
        self._padding: defaultdict[Hashable, float] = defaultdict(float)

    def choose_padded_size[BatchT: BatchDescriptor](
        self, sizes: Sequence[BatchT], captured: Container[BatchT]
    ) -> BatchT:
        """Return the size at which to run a step of `sizes[0]`. The other sizes can hold it, in ascending order.

        The step is padded to the next captured size, or to one that serves all sizes up to the next power of two.
        """
        own = sizes[0]
        if own in captured:
            return own
        power = 1 << (own.num_tokens - 1).bit_length()
        shared = [i for i, size in enumerate(sizes) if size.num_tokens <= power and not self._failures[size]][-1:]
        larger = next((i for i in range(1, len(sizes)) if i in shared or sizes[i] in captured), None)
        if larger is None:
            return own
        self._padding[own] += sizes[larger].num_tokens / own.num_tokens - 1
        if self._padding[own] > MAX_PADDING_STEPS * CAPTURE_BACKOFF_FACTOR ** self._failures[own]:
            return own
        return self.choose_padded_size(sizes[larger:], captured)

    def next_action(self, size: Hashable, capturable: bool, captured: bool) -> GraphAction:
        """Count a step and return how to run it."""
        self._step_count += 1
        if not capturable or self._step_count % TIMED_STEP_INTERVAL < 2:
            return GraphAction.FALLBACK
        if captured:
            return GraphAction.REPLAY
        self._seen[size] += 1
        return GraphAction.CAPTURE if self._seen[size] > STEPS_BEFORE_CAPTURE else GraphAction.FALLBACK

    def record_failure(self, size: Hashable) -> int:
        """Record that a rank failed to capture a size, perhaps for lack of memory. Return the steps until the retry."""
        self._failures[size] += 1
        steps: int = CAPTURE_BACKOFF_FACTOR ** self._failures[size]
        self._seen[size] = STEPS_BEFORE_CAPTURE - steps
        return steps
