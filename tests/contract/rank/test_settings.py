"""A rank's control thread applies new settings, and exits on an invalid message."""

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


class Exited(Exception):
    """Raised in place of a process exit."""


def test_control_thread_applies_the_log_level_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    levels: list[str] = []

    def messages() -> Iterator[ToRank]:
        yield SetLogLevel("debug")
        yield p.Resume(0, 3)

    def fake_exit(_: int) -> None:
        raise Exited

    monkeypatch.setattr(os, "_exit", fake_exit)
    core: Any = object.__new__(ElasticEngineCore)
    core._control = SimpleNamespace(messages=messages)
    core.worker = SimpleNamespace(set_log_level=levels.append)
    core._instructions, core.input_queue = queue.SimpleQueue(), queue.Queue()
    with pytest.raises(Exited):
        core.run_control_thread()
    assert levels == ["debug"]
    assert core._instructions.get_nowait() == p.Resume(0, 3), "only this message is for the main thread"
    assert core._instructions.empty()


def test_invalid_message_exits_the_rank(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the rank would never receive another fence."""

    def messages() -> Iterator[ToRank]:
        raise InvalidMessage("Fence: no epoch")
        yield

    def fake_exit(_: int) -> None:
        raise Exited

    monkeypatch.setattr(os, "_exit", fake_exit)
    core: Any = object.__new__(ElasticEngineCore)
    core._control = SimpleNamespace(messages=messages)
    with pytest.raises(Exited):
        core.run_control_thread()
