"""What the controller heard and did, as lines that a person reads: `RANK 2 > …` came in, `  … > rank 0: …` went out."""

from __future__ import annotations

from dataclasses import fields, is_dataclass
from itertools import groupby
from typing import Any

from elastic_daemon.controller import protocol as p
from tests.unit.controller.driver import Shell

HIDDEN = {"at", "doubtful", "rank", "incarnation", "placement", "column", "loads", "identity", "report"}
"""Who it is stands in front; tables and reports are too long."""

FENCE_S, REGROUP_S, START_S = 0.01, 0.02, 8.0
"""What ranks take to answer."""


class Transcript(Shell):
    """A shell that writes down what goes through it."""

    lines: list[str]

    def begin(self, title: str) -> None:
        """What was before is left out."""
        self.lines = [title, ""]
        self._began = self.now

    def send(self, *events: p.Event, after: float = 0.0) -> list[p.Action]:
        if not hasattr(self, "lines"):
            return super().send(*events, after=after)
        self.now += after
        actions: list[p.Action] = []
        for event in events:
            self.lines.append(f"{self.now - self._began:7.2f} s  {said(event)}")
            done = self.hear(event)
            self.lines += told(done)
            actions += done
        self.actions += actions
        stopping = [action.rank for action in actions if isinstance(action, p.Quiesce)] if self.quiesces else []
        return actions + (self.quiesced(*stopping) if stopping else [])

    def fenced(self, *ranks: int, epoch: int | None = None) -> list[p.Action]:
        self.now += FENCE_S
        return super().fenced(*ranks, epoch=epoch)

    def end_regroup_phase(self, *ranks: int, epoch: int | None = None, repair: float = 0.0) -> list[p.Action]:
        self.now += REGROUP_S
        return super().end_regroup_phase(*ranks, epoch=epoch, repair=repair)

    def ready(self, *ranks: int) -> list[p.Action]:
        self.now += START_S
        return super().ready(*ranks)

    def text(self) -> str:
        return "\n".join(self.lines) + "\n"


def said(event: p.Event) -> str:
    """An event, by whoever it comes from."""
    rank = getattr(event, "rank", None)
    name = type(event).__name__.removeprefix("Rank")
    return f"{'' if rank is None else f'rank {rank}: '}{name}{_fields(event)}"


def told(actions: list[p.Action]) -> list[str]:
    """Actions. What several ranks are told in a row is one line."""
    lines = []
    for what, same in groupby(actions, key=_what):
        ranks = [str(action.rank) for action in same if hasattr(action, "rank")]
        whom = f"rank{'s' if len(ranks) > 1 else ''} {', '.join(ranks)}: " if ranks else ""
        lines.append(f"             {whom}{what}")
    return lines


def _what(action: p.Action) -> str:
    if isinstance(action, p.RecordEvent):
        return f"event {action.name} " + " ".join(f"{name}={value}" for name, value in action.fields.items())
    if isinstance(action, p.Publish):
        view = action.membership
        serving = ", ".join(str(rank) for rank, _ in view.active)
        return f"tell the front end: {view.status}, epoch {view.epoch}, ranks {serving}"
    if isinstance(action, p.Regroup):
        return f"Regroup epoch={action.epoch} members={_short(action.members)}, {len(action.loads)} experts to load"
    return type(action).__name__ + _fields(action)


def _fields(of: Any) -> str:
    assert is_dataclass(of)
    shown = {field.name: getattr(of, field.name) for field in fields(of) if field.name not in HIDDEN}
    return "".join(f" {name}={_short(value)}" for name, value in shown.items() if value not in (None, "", (), {}))


def _short(value: Any) -> str:
    return str(value).replace(" ", "") if isinstance(value, tuple | dict) else str(value)
