"""How many tokens of long prompts a step may compute while requests are recomputed after a loss or a move.

Ranks step together, so one rank's long prefill step is a pause in every stream of the group. The budget follows the
measured step time, because the cost of a token depends on the model, the device and the token's position.
"""

from collections import deque
from typing import Final, NamedTuple

SHORT_PREFILL_TOKENS: Final = 256
"""A request with no more tokens left to compute is never held back, so that it does not wait for a long one."""
MIN_TOKENS: Final = 64
MIN_TARGET_S: Final = 0.1
SLOWDOWN: Final = 4
"""The target step time in decode steps. Decoding then takes a quarter of the time, and prefill gets the rest."""
DECODE_SAMPLES: Final = 16


class Activity(NamedTuple):
    """What a rank is doing, or any rank of the group."""

    streaming: bool = False
    recomputing: bool = False


def is_limited(own: Activity, group: Activity) -> bool:
    """Return True if the budget applies. `group` is a few steps old, so the rank's own state counts too."""
    return (own.streaming or group.streaming) and (own.recomputing or group.recomputing)


def fit_chunk(computed: int, wanted: int, budget: int, alignment: int) -> int:
    """Shorten a chunk of `wanted` tokens to the budget. It ends at a multiple of `alignment`, the next at the least."""
    if wanted <= budget or budget <= 0:
        return min(wanted, max(budget, 0))
    end = max((computed + budget) // alignment, computed // alignment + 1) * alignment
    return min(wanted, end - computed)


class PrefillBudget:
    """Adapts `tokens` so that a step takes `target_s`."""

    def __init__(self) -> None:
        self.tokens = SHORT_PREFILL_TOKENS
        self._decode_s: deque[float] = deque(maxlen=DECODE_SAMPLES)

    @property
    def target_s(self) -> float:
        # The minimum, because a peer's prefill lengthens some of this rank's decode steps.
        return max(MIN_TARGET_S, SLOWDOWN * min(self._decode_s, default=0.0))

    def on_step(self, seconds: float, prefill_tokens: int, *, limited: bool) -> None:
        """Learn from a completed step, which computed `prefill_tokens` of long prompts."""
        if not limited:
            self.tokens = SHORT_PREFILL_TOKENS  # the next recomputation may start deep in a context
            if not prefill_tokens:
                self._decode_s.append(seconds)
        elif prefill_tokens:
            target_s = self.target_s
            fitting = int(prefill_tokens * target_s / max(seconds, 1e-6))
            if seconds <= target_s:
                self.tokens = max(self.tokens, min(fitting, 2 * self.tokens))
                return
            if self.tokens == MIN_TOKENS:
                # The target is out of reach, as when this rank was idle and does not know how slow its peers are. If
                # that lasts, aim for twice this step, or the prefill would crawl without helping any stream.
                self._decode_s.append(2 * seconds / SLOWDOWN)
            self.tokens = max(MIN_TOKENS, min(fitting, self.tokens))
