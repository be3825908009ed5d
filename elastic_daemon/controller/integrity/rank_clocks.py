"""Converts times on a rank's monotonic clock, which differs on another node, to the controller's."""

from dataclasses import dataclass, field
from typing import Final

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.state import ControllerState

MAX_DRIFT: Final = 1e-3
"""NTP changes the rate of each clock by at most half of this."""


@dataclass
class RankClocks:
    """The fastest recent message relates the clocks. A delayed one would make a check seem later than it was."""

    _core: ControllerState
    _offsets: dict[p.Identity, tuple[float, float]] = field(default_factory=dict)  # with the time of the estimate

    def convert_send_time(self, identity: p.Identity, sent_at: float | None) -> float:
        """Return when the message that has just arrived was sent."""
        now = self._core.now
        if sent_at is None:
            return now
        offset = now - sent_at
        if identity in self._offsets:
            known, at = self._offsets[identity]
            offset = min(offset, known + MAX_DRIFT * (now - at))
        else:
            self._offsets = {key: value for key, value in self._offsets.items() if self._core.is_current(key)}
        self._offsets[identity] = offset, now
        return sent_at + offset
