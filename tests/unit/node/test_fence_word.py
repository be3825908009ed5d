"""The fence word is visible to other processes at once, and is written before any fence message is sent."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.nodes import WorkerNodes
from elastic_daemon.head.supervisor.rank_link import RankLinks
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.control_server import RankPeer
from elastic_daemon.wire.rank_messages import SetLogLevel, ToRank

READER = """
import sys
from pathlib import Path
from elastic_daemon.node.runtime.fence_word import FenceWord

word = FenceWord(Path(sys.argv[1]))
for _ in sys.stdin:
    print(word.epoch, flush=True)
"""


@pytest.fixture
def word(tmp_path: Path) -> FenceWord:
    return FenceWord(tmp_path / "fence", writer=True)


def test_other_process_sees_fence(word: FenceWord, tmp_path: Path) -> None:
    command = [sys.executable, "-c", READER, str(tmp_path / "fence")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
        stdin, stdout = reader.stdin, reader.stdout
        assert stdin is not None and stdout is not None

        def seen() -> int:
            stdin.write("\n")
            stdin.flush()
            return int(stdout.readline())

        assert seen() == 0
        for epoch in (1, 2, 1 << 40):
            word.fence(epoch)
            assert seen() == epoch
        stdin.close()


def test_older_fence_is_ignored(word: FenceWord) -> None:
    word.fence(7)
    word.fence(6)
    assert word.epoch == 7


def test_reader_cannot_write(word: FenceWord, tmp_path: Path) -> None:
    reader = FenceWord(tmp_path / "fence")
    with pytest.raises(TypeError, match="read-only"):
        reader.fence(3)
    assert (word.epoch, reader.epoch) == (0, 0)


def test_second_writer_is_rejected(word: FenceWord, tmp_path: Path) -> None:
    with pytest.raises(FileExistsError):
        FenceWord(tmp_path / "fence", writer=True)


def test_missing_file_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        FenceWord(tmp_path / "fence")


class RecordingRank(RankPeer):
    """A rank that records each message with the fence word's value at that time."""

    def __init__(self, rank: int, incarnation: int, seen: FenceWord) -> None:
        self.rank, self.incarnation, self.lifeline = rank, incarnation, None
        self.received: list[tuple[ToRank, int]] = []
        self._seen = seen

    def send(self, message: ToRank) -> None:
        if not isinstance(message, SetLogLevel):
            self.received.append((message, self._seen.epoch))


def make_links(word: FenceWord, *ranks: RecordingRank) -> RankLinks:
    stub: Any = SimpleNamespace()
    nodes = WorkerNodes(EventLog(), lambda event: None, Path())
    links = RankLinks(stub, nodes, stub, lambda event: None, "info")
    links.fence = word
    for rank in ranks:
        links.on_connect(rank)
    return links


def test_word_is_written_before_first_message(word: FenceWord, tmp_path: Path) -> None:
    seen = FenceWord(tmp_path / "fence")
    ranks = [RecordingRank(rank, 11 + rank, seen) for rank in range(3)]
    links = make_links(word, *ranks)
    links.send(p.Resume(0, 4))
    assert seen.epoch == 0
    for rank in ranks:
        links.send(p.Fence(rank.rank, 5))
    assert ranks[0].received == [(p.Resume(0, 4), 0), (p.Fence(0, 5), 5)]
    assert [rank.received for rank in ranks[1:]] == [[(p.Fence(1, 5), 5)], [(p.Fence(2, 5), 5)]]


def test_only_newest_connected_incarnation_gets_message(word: FenceWord) -> None:
    old, new = RecordingRank(1, 11, word), RecordingRank(1, 14, word)
    links = make_links(word, old, new)
    links.send(p.Fence(1, 2))
    links.remove_rank((1, 14))
    links.send(p.Fence(1, 3))
    links.remove_rank((1, 11))
    links.send(p.Fence(1, 4))
    assert [message for message, _ in new.received] == [p.Fence(1, 2)]
    assert [message for message, _ in old.received] == [p.Fence(1, 3)]
    assert word.epoch == 4, "even if no rank is connected"
