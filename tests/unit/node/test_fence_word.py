"""The fence word is visible to other processes at once, and is written before any fence message is sent."""

import subprocess
import sys
from pathlib import Path

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.wire.control_server import RankPeer
from elastic_daemon.wire.rank_messages import SetLogLevel, ToRank
from tests.unit.head.supervisor.harness import make_supervisors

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


@pytest.fixture
async def links(clean_environment, socket_dir):
    with make_supervisors(socket_dir) as supervisors:
        yield supervisors.make().links


def connect_ranks(links, *identities: p.Identity) -> list[RecordingRank]:
    ranks = [RecordingRank(*identity, FenceWord(links.runtime.fence_word)) for identity in identities]
    for rank in ranks:
        links.roster.add_rank(HEAD_NODE, (rank.rank, rank.incarnation))
        links.ranks.on_connect(rank)
    return ranks


async def test_word_is_written_before_first_message(links) -> None:
    ranks = connect_ranks(links, (0, 11), (1, 12), (2, 13))
    links.ranks.send(p.Resume(0, 4))
    for rank in ranks:
        links.ranks.send(p.Fence(rank.rank, 5))
    assert ranks[0].received == [(p.Resume(0, 4), 0), (p.Fence(0, 5), 5)]
    assert [rank.received for rank in ranks[1:]] == [[(p.Fence(1, 5), 5)], [(p.Fence(2, 5), 5)]]


async def test_only_newest_connected_incarnation_gets_message(links) -> None:
    old, new = connect_ranks(links, (1, 11), (1, 14))
    links.ranks.send(p.Fence(1, 2))
    links.ranks.remove_rank((1, 14))
    links.ranks.send(p.Fence(1, 3))
    links.ranks.remove_rank((1, 11))
    links.ranks.send(p.Fence(1, 4))
    assert [message for message, _ in new.received] == [p.Fence(1, 2)]
    assert [message for message, _ in old.received] == [p.Fence(1, 3)]
    assert FenceWord(links.runtime.fence_word).epoch == 4, "even if no rank is connected"
