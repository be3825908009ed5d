"""The real control thread of a rank: it follows new settings, and ends with what it cannot read."""

from __future__ import annotations

import os
import queue
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.rank.engine.core import ElasticEngineCore
from elastic_daemon.wire.codec import InvalidMessage
from elastic_daemon.wire.rank_messages import SetLogLevel, ToRank

pytestmark = pytest.mark.contract


class Over(Exception):
    """In place of the end of the process."""


def test_a_rank_logs_at_the_level_it_is_told_whatever_it_does_just_now(monkeypatch: pytest.MonkeyPatch) -> None:
    levels: list[str] = []

    def messages() -> Iterator[ToRank]:
        yield SetLogLevel("debug")
        yield p.Resume(0, 3)

    def leave(_: int) -> None:
        raise Over

    monkeypatch.setattr(os, "_exit", leave)
    core: Any = object.__new__(ElasticEngineCore)
    core._control = SimpleNamespace(messages=messages)
    core.worker = SimpleNamespace(set_log_level=levels.append)
    core._instructions, core.input_queue = queue.SimpleQueue(), queue.Queue()
    with pytest.raises(Over):
        core.run_control_thread()
    assert levels == ["debug"]
    assert core._instructions.get_nowait() == p.Resume(0, 3), "only this one is for the main thread"
    assert core._instructions.empty()


def test_a_rank_that_cannot_read_what_it_is_told_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would hear of no fence any more."""

    def messages() -> Iterator[ToRank]:
        raise InvalidMessage("Fence: no epoch")
        yield

    def leave(_: int) -> None:
        raise Over

    monkeypatch.setattr(os, "_exit", leave)
    core: Any = object.__new__(ElasticEngineCore)
    core._control = SimpleNamespace(messages=messages)
    with pytest.raises(Over):
        core.run_control_thread()
