"""Remembers which responses ended when, so that those from a time of corruption can be named."""

import re
from collections import deque
from collections.abc import Iterable
from typing import Final

MAX_REMEMBERED: Final = 100_000
MAX_ID_LENGTH: Final = 128  # clients can choose ids

_BEAM_SUFFIX: Final = re.compile(r"-[0-9a-f]+-beam-\d+$")


def to_response_id(external_id: str) -> str:
    """Return the `id` that the client sees. vLLM extends it for each beam, and for each prompt of a completion."""
    name = _BEAM_SUFFIX.sub("", external_id) if "-beam-" in external_id else external_id
    completion, _, prompt = name.rpartition("-")
    return completion if completion.startswith("cmpl-") and prompt.isdigit() else name


class RecentResponses:
    """Has no clock: times are arguments."""

    def __init__(self, now: float, capacity: int = MAX_REMEMBERED) -> None:
        self._ended: deque[tuple[float, str]] = deque(maxlen=capacity)
        self._started_at = now

    def add(self, external_id: str, now: float) -> None:
        self._ended.append((now, external_id[:MAX_ID_LENGTH]))

    def find(self, since: float, running: Iterable[str]) -> tuple[list[str], bool]:
        """Return the responses that ran at or after `since`, earliest end first, and whether none can be missing."""
        ended = self._ended
        known_since = ended[0][0] if len(ended) == ended.maxlen else self._started_at
        ids = [*(name for at, name in ended if at >= since), *(name[:MAX_ID_LENGTH] for name in running)]
        return list(dict.fromkeys(map(to_response_id, ids))), known_since < since
