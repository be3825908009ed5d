"""The word that fences a group: seen by other processes at once, and before any of them is told."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.process.fence_word import FenceWord
from elastic_daemon.supervisor.nodes import WorkerNodes
from elastic_daemon.supervisor.rank_link import RankLinks
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.control_server import RankPeer
from elastic_daemon.wire.rank_messages import SetLogLevel, ToRank

READER = """
import sys
from pathlib import Path
from elastic_daemon.process.fence_word import FenceWord

word = FenceWord(Path(sys.argv[1]))
for _ in sys.stdin:
    print(word.epoch, flush=True)
"""


@pytest.fixture
def word(tmp_path: Path) -> FenceWord:
    return FenceWord(tmp_path / "fence", writer=True)


def test_another_process_sees_it(word: FenceWord, tmp_path: Path) -> None:
    command = [sys.executable, "-c", READER, str(tmp_path / "fence")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        ask, answer = reader.stdin, reader.stdout
        assert ask is not None and answer is not None

        def seen() -> int:
            ask.write("\n")
            ask.flush()
            return int(answer.readline())

        assert seen() == 0
        for epoch in (1, 2, 1 << 40):
            word.fence(epoch)
            assert seen() == epoch
        ask.close()


def test_an_older_fence_changes_nothing(word: FenceWord) -> None:
    word.fence(7)
    word.fence(6)
    assert word.epoch == 7


def test_a_rank_cannot_write_it(word: FenceWord, tmp_path: Path) -> None:
    reader = FenceWord(tmp_path / "fence")
    with pytest.raises(TypeError, match="read-only"):
        reader.fence(3)
    assert (word.epoch, reader.epoch) == (0, 0)


def test_no_two_write_it(word: FenceWord, tmp_path: Path) -> None:
    with pytest.raises(FileExistsError):
        FenceWord(tmp_path / "fence", writer=True)


def test_a_rank_that_finds_none_says_so(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        FenceWord(tmp_path / "fence")


class Told(RankPeer):
    """A rank that notes what the word is when it is told something."""

    def __init__(self, rank: int, incarnation: int, seen: FenceWord) -> None:
        self.rank, self.incarnation, self.lifeline = rank, incarnation, None
        self.covered_gpus: list[tuple[ToRank, int]] = []
        self._seen = seen

    def send(self, message: ToRank) -> None:
        if not isinstance(message, SetLogLevel):
            self.covered_gpus.append((message, self._seen.epoch))


def peers_with(word: FenceWord, *ranks: Told) -> RankLinks:
    nobody: Any = SimpleNamespace()
    hosts = WorkerNodes(EventLog(), lambda event: None, Path())
    peers = RankLinks(nobody, hosts, nobody, lambda event: None, "info")
    peers.fence = word
    for rank in ranks:
        peers.on_connect(rank)
    return peers


def test_all_are_fenced_before_the_first_is_told(word: FenceWord, tmp_path: Path) -> None:
    seen = FenceWord(tmp_path / "fence")
    ranks = [Told(rank, 11 + rank, seen) for rank in range(3)]
    peers = peers_with(word, *ranks)
    peers.send(p.Resume(0, 4))
    assert seen.epoch == 0
    for rank in ranks:
        peers.send(p.Fence(rank.rank, 5))
    assert ranks[0].covered_gpus == [(p.Resume(0, 4), 0), (p.Fence(0, 5), 5)]
    assert [rank.covered_gpus for rank in ranks[1:]] == [[(p.Fence(1, 5), 5)], [(p.Fence(2, 5), 5)]]


def test_the_newest_incarnation_is_told_and_nobody_who_is_gone(word: FenceWord) -> None:
    old, new = Told(1, 11, word), Told(1, 14, word)
    peers = peers_with(word, old, new)
    peers.send(p.Fence(1, 2))
    peers.remove_rank((1, 14))
    peers.send(p.Fence(1, 3))
    peers.remove_rank((1, 11))
    peers.send(p.Fence(1, 4))
    assert [told for told, _ in new.covered_gpus] == [p.Fence(1, 2)]
    assert [told for told, _ in old.covered_gpus] == [p.Fence(1, 3)]
    assert word.epoch == 4, "also where none of them can be told"
