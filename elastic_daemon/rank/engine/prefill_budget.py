"""How many prompt tokens a step may compute: while requests are recomputed, and for requests with several sequences.

Ranks step together, so one rank's long prefill step is a pause in every stream of all ranks. The budgets follow the
measured step time, because the cost of a token depends on the model, the device and the token's position.
"""

from collections import Counter, deque
from typing import Final, NamedTuple

from elastic_daemon.rank.engine.fair_share import SHARE

SHORT_PREFILL_TOKENS: Final = 256
"""A request with no more tokens left to compute is never held back, so that it does not wait for a long one."""
MIN_TOKENS: Final = 64
MIN_TARGET_S: Final = 0.1
SLOWDOWN: Final = 4
"""The target step time in decode steps. Decoding then takes a quarter of the time, and prefill gets the rest."""
DECODE_SAMPLES: Final = 16
GROUP_TARGET_S: Final = 0.2
"""Another client's first token takes the step in progress and its own, or one more with asynchronous scheduling."""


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


def _adapt(budget: int, tokens: int, seconds: float, target_s: float) -> int:
    """Return the next budget after a step that computed `tokens`. It grows slowly, because later tokens cost more."""
    fitting = int(tokens * target_s / max(seconds, 1e-6))
    return max(budget, min(fitting, 2 * budget)) if seconds <= target_s else min(fitting, budget)


class PrefillBudget:
    """For long prompts after a loss or a move. Adapts `tokens` so that a step takes `target_s`."""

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
            if seconds > target_s and self.tokens == MIN_TOKENS:
                # The target is out of reach, as when this rank was idle and does not know how slow its peers are. If
                # that lasts, aim for twice this step, or the prefill would crawl without helping any stream.
                self._decode_s.append(2 * seconds / SLOWDOWN)
            self.tokens = max(MIN_TOKENS, _adapt(self.tokens, prefill_tokens, seconds, target_s))


class GroupBudget:
    """For the prompts of groups, as `fair_share` defines them, which could otherwise fill every step for minutes.

    A group always gets its share of a step's tokens, so it advances even if something else makes the steps slow. Beyond
    that, all groups together get what fits in `GROUP_TARGET_S`.
    """

    def __init__(self, step_tokens: int) -> None:
        self._tokens = self._share = max(int(SHARE * step_tokens), SHORT_PREFILL_TOKENS)
        self._used: Counter[str] = Counter()  # by group, in the step that is being scheduled

    def count_left(self, group: str) -> int:
        return max(self._share - self._used[group], self._tokens - self._used.total(), 0)

    def charge(self, group: str, tokens: int) -> None:
        self._used[group] += tokens

    def on_scheduled(self) -> int:
        """Begin the next step, and return the tokens that were charged to this one."""
        tokens = self._used.total()
        self._used.clear()
        return tokens

    def on_step(self, seconds: float, tokens: int) -> None:
        """Learn from a completed step, which computed `tokens` of the groups' prompts."""
        self._tokens = max(self._share, _adapt(self._tokens, tokens, seconds, GROUP_TARGET_S))

    def reset(self) -> None:
        """Forget the past, because the tokens of a later group may cost far more."""
        self._tokens = self._share
