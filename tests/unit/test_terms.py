"""Versions whose messages or records differ have other terms."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass, make_dataclass
from enum import Enum

import pytest
from pydantic import BaseModel

from elastic_daemon.supervisor.terms import SAID, describe, terms
from elastic_daemon.wire.rank_messages import FromRank


class Colour(Enum):
    RED = 1


@dataclass(frozen=True)
class Inner:
    colour: Colour


def message(**types: object) -> type:
    return make_dataclass("Message", types.items())


def described(type_: object) -> set[str]:
    return set(describe(type_, set()))


@pytest.mark.parametrize(
    "other",
    [
        message(rank=int, inner=Inner, more=int),
        message(rank=str, inner=Inner),
        message(number=int, inner=Inner),
        message(inner=Inner, rank=int),
        message(rank=int, inner=tuple[Inner, ...]),
    ],
)
def test_a_message_with_other_fields_is_another(other: type) -> None:
    assert described(message(rank=int, inner=Inner)) == described(message(rank=int, inner=Inner))
    assert described(message(rank=int, inner=Inner)) != described(other)


def test_a_private_attribute_counts():
    class Record(BaseModel):
        rank: int

    before = described(Record)

    class Record(BaseModel):
        rank: int
        _seen: bool = False

    assert described(Record) != before


def test_what_a_message_is_made_of_counts_too() -> None:
    lines = described(message(inners=dict[str, tuple[Inner, ...]]))
    assert {line.partition(":")[0].rpartition(".")[2] for line in lines} == {"Message", "Inner", "Colour"}
    assert any("('RED', 1)" in line for line in lines)


def test_all_messages_and_records_count() -> None:
    names = {line.partition(":")[0] for said in SAID for line in describe(said, set())}
    assert "elastic_daemon.supervisor.succession.Will" in names
    assert "elastic_daemon.settings.settings.Settings" in names
    assert "elastic_daemon.controller.protocol.actions.Fence" in names
    assert "elastic_daemon.placement.model.SlotLoad" in names
    assert "elastic_daemon.host.watchdog.gpus.AllowList" in names
    assert len(described(FromRank)) > 10


def test_another_process_has_the_same() -> None:
    command = [sys.executable, "-c", "from elastic_daemon.supervisor.terms import terms; print(terms())"]
    assert subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.strip() == terms()
