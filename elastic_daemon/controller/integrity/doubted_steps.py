"""Which steps a lost rank may have computed wrongly, and which requests may use the KV blocks from them.

Members step in lockstep, so a step has the same number on all of them, on every node. When a member goes, nothing can
vouch any more for the steps since its last clean check. Their blocks stay with the requests that were in flight.
"""

from collections.abc import Iterable
from typing import Final

from elastic_daemon.controller.protocol import Identity, StepSpans

STEPS_PER_EPOCH: Final = 10**11  # three years at 1,000 steps per second; a number must fit in 64 bits
MAX_SPANS: Final = 32
SAVE_INTERVAL_S: Final = 5.0  # checks end all the time, and an outdated snapshot only doubts more steps


def first_step(epoch: int) -> int:
    return epoch * STEPS_PER_EPOCH


def merge_spans(spans: Iterable[tuple[int, int]]) -> StepSpans:
    """Return one span per loss, ordered by their ends. Beyond `MAX_SPANS`, the oldest ones become one."""
    starts: dict[int, int] = {}
    for start, end in spans:
        if start < end:
            starts[end] = min(start, starts.get(end, start))
    ends = sorted(starts)
    if len(ends) > MAX_SPANS:
        starts[ends[-MAX_SPANS]] = min(starts[end] for end in ends[: 1 - MAX_SPANS])
    return tuple((starts[end], end) for end in ends[-MAX_SPANS:])


def may_read(doubted: StepSpans, admitted: int, stamp: int) -> bool:
    """Return True if a request that was admitted at the step `admitted` may use a block with this stamp."""
    for start, end in reversed(doubted):
        if end <= stamp:
            break
        if start <= stamp and end <= admitted:
            return False
    return True


def stamp_for(doubted: StepSpans, admitted: int, step: int) -> int:
    """Return the stamp of a block that a request fills in `step`.

    A request that has outlived a loss builds on doubted blocks, so its new ones count as part of that span.
    """
    return next((end - 1 for _, end in doubted if end > admitted), step)


class StepRecord:
    """The controller's record of how far each member's checks reach, and of the doubted spans."""

    def __init__(self) -> None:
        self.doubted: StepSpans = ()
        self.checked: dict[Identity, int] = {}  # by member that has served: its first step that no clean check covers
        self.revision = 0  # incremented when `checked` should be saved again
        self._is_saved, self._save_at = True, float("-inf")

    def on_resumed(self, member: Identity, epoch: int) -> None:
        self.checked.setdefault(member, first_step(epoch))

    def on_clean_check(self, member: Identity, step: int, now: float) -> None:
        if step > self.checked.get(member, step):
            self.checked[member], self._is_saved = step, False
        if not self._is_saved and now >= self._save_at:
            self._is_saved, self._save_at = True, now + SAVE_INTERVAL_S
            self.revision += 1

    def on_gone(self, member: Identity, epoch: int) -> None:
        """Doubt a member's unchecked steps, up to the end of `epoch`."""
        self.doubt(member, epoch)
        self.checked.pop(member, None)

    def doubt(self, member: Identity, epoch: int) -> None:
        """The same for a member that stays, but overwrites weights that no check will then see."""
        if (start := self.checked.get(member)) is not None:
            self.doubted = merge_spans((*self.doubted, (start, first_step(epoch + 1))))

    def on_caches_dropped(self, epoch: int) -> None:
        """Forget all steps up to the end of `epoch`, because none of their blocks is left."""
        self.doubted, self.checked = (), dict.fromkeys(self.checked, first_step(epoch + 1))
