"""The heartbeat pages of a running daemon, and which rank the watchdog's judge blames based on them.

The tests share one daemon and run in order; the last one kills its ranks.
"""

import contextlib
import os
import random
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager

import pytest

from tests.e2e.cluster import PROMPTS, Cluster, Stream, run_streams
from tests.e2e.heartbeat_observer import HeartbeatObserver, stopped, stopped_in_step
from tests.support.heartbeat_pages import PageDirectory
from tests.support.timing import SLACK_S
from watchdog.heartbeat.hang_detector import FindingKind
from watchdog.heartbeat.layout import PageSnapshot, Phase, ProcessState
from watchdog.heartbeat.reader import HeartbeatReader
from watchdog.heartbeat.writer import page_path

pytestmark = pytest.mark.e2e

DETECTION_TIMEOUT_S = 3.0 + SLACK_S
LEARN_S = 1.0
"""How long a judge observes healthy ranks before one is stopped."""


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, HeartbeatObserver]]:
    """A daemon without a watchdog, and an observer that has seen its startup."""
    directory = tmp_path_factory.mktemp("hb") / "run"
    with (
        HeartbeatObserver(directory) as start,
        Cluster(directory, "--shutdown-timeout", "1", "--watchdog", "off") as cluster,
    ):
        yield cluster, start


@pytest.fixture
def cluster(watched: tuple[Cluster, HeartbeatObserver]) -> Cluster:
    return watched[0]


def read(cluster: Cluster) -> list[PageSnapshot]:
    pages = PageDirectory(cluster.runtime_dir)
    snapshots, errors = pages.read()
    pages.close()
    assert not errors
    return snapshots


def wait_until_idle(cluster: Cluster, ranks: int) -> list[PageSnapshot]:
    """Return the pages of the live ranks once all of them are idle at the same step."""

    def find() -> list[PageSnapshot] | None:
        living = [page for page in read(cluster) if page.process is not ProcessState.GONE]
        same = {(page.epoch, page.step, page.entered, page.completed, page.phase) for page in living}
        return living if len(living) == ranks and len(same) == 1 and living[0].phase is Phase.IDLE else None

    found: list[PageSnapshot] = cluster.wait_for(find)
    return found


def assert_served(streams: list[Stream], tokens: int) -> None:
    assert [(one.error, len(one.token_ids)) for one in streams] == [(None, tokens)] * len(streams)


@contextlib.contextmanager
def load(cluster: Cluster) -> Iterator[None]:
    """Send short requests continuously, and assert on exit that all completed."""
    served: list[list[Stream]] = []
    over = threading.Event()

    def run() -> None:
        while not over.is_set():
            served.append(run_streams(cluster, PROMPTS[:8], max_tokens=25))

    clients = threading.Thread(target=run)
    clients.start()
    try:
        yield
    finally:
        over.set()
        clients.join()
    assert served
    for streams in served:
        assert_served(streams, 25)


def test_startup_phases_are_recorded_without_findings(watched: tuple[Cluster, HeartbeatObserver]) -> None:
    """On CPU the compile phase is too short to observe here. A contract test covers it."""
    cluster, start = watched
    pages = wait_until_idle(cluster, 4)
    assert {page.rank: page.pid for page in pages} == {rank: cluster.pid(rank) for rank in range(4)}
    assert {page.epoch for page in pages} == {cluster.health()["epoch"]}
    start.wait_for(lambda: {Phase.LOADING, Phase.IDLE} <= start.phases(), 10)
    assert not start.findings()


def test_idle_ranks_send_heartbeats_without_stepping(cluster: Cluster) -> None:
    before = wait_until_idle(cluster, 4)

    def beating() -> bool:
        """Five heartbeats per second for two seconds. Each one advances the sequence by two."""
        return all(new.sequence - old.sequence >= 2 * 5 * 2 for old, new in zip(before, read(cluster), strict=True))

    cluster.wait_for(beating, 2.0 + SLACK_S)
    for old, new in zip(before, wait_until_idle(cluster, 4), strict=True):
        assert (new.step, new.entered, new.phase_since_ns) == (old.step, old.entered, old.phase_since_ns)


def test_step_and_collective_counters_agree_across_ranks(cluster: Cluster) -> None:
    before = wait_until_idle(cluster, 4)[0]
    with HeartbeatObserver(cluster.runtime_dir) as observer:
        assert_served(run_streams(cluster, max_tokens=30), 30)
        after = wait_until_idle(cluster, 4)[0]
        observer.wait_for(lambda: Phase.IDLE in observer.phases(), 5)
        for _ in range(30):  # a prefill can fall between two polls
            if Phase.PREFILL not in observer.phases():
                run_streams(cluster, max_tokens=1)
    steps = after.step - before.step
    dispatched, combined, synced, whole = (new - old for new, old in zip(after.entered, before.entered, strict=True))
    assert steps >= 30
    assert dispatched >= steps and dispatched % steps == 0, "once per layer and step"
    assert combined >= dispatched and synced >= steps and whole == 0
    assert after.entered == after.completed
    assert {Phase.IDLE, Phase.PREFILL, Phase.DECODE} <= observer.phases()
    assert not observer.findings()


def assert_blamed(
    observer: HeartbeatObserver,
    stop: AbstractContextManager[float],
    rank: int,
    pages_only_s: float = DETECTION_TIMEOUT_S,
) -> None:
    """Stop a rank, and assert that both judges blame it in time and blame no other."""
    assert not observer.findings()
    with stop as at:
        observer.wait_for(lambda: {seen.pages_only for seen in observer.confirmed} == {False, True}, 2 * pages_only_s)
        took = {
            pages_only: min(seen.at for seen in observer.confirmed if seen.pages_only is pages_only) - at
            for pages_only in (False, True)
        }
        time.sleep(0.3)  # time for a wrong finding to appear
    print(f"rank {rank} blamed after {took[False]:.2f} s, from its page alone after {took[True]:.2f} s")
    assert observer.findings() == {(FindingKind.HUNG, rank)}
    assert took[False] <= DETECTION_TIMEOUT_S and took[True] <= pages_only_s


@pytest.mark.parametrize("rank", [0, 2])
def test_stopped_idle_rank_is_blamed(cluster: Cluster, rank: int) -> None:
    wait_until_idle(cluster, 4)
    with HeartbeatObserver(cluster.runtime_dir) as observer:
        time.sleep(LEARN_S)
        assert_blamed(observer, stopped(cluster.pid(rank)), rank, pages_only_s=12.0 + SLACK_S)


def test_rank_stopped_in_decode_is_blamed(cluster: Cluster) -> None:
    """Its peers wait in a collective. It is stopped either before that collective or inside it."""
    with load(cluster):
        for rank, inside in ((1, True), (3, False), (0, True), (2, False)):
            with HeartbeatObserver(cluster.runtime_dir) as observer:
                time.sleep(LEARN_S)
                assert_blamed(observer, stopped_in_step(cluster, rank, inside), rank)


def test_short_stalls_cause_no_finding_and_do_not_delay_detection(cluster: Cluster) -> None:
    """Every second, a random rank is paused for 0.5 s. Afterwards a real hang is detected as quickly as before."""
    noise, over = random.Random(5), threading.Event()
    pids = [cluster.pid(rank) for rank in range(4)]

    def stall() -> None:
        while not over.wait(0.5):
            with stopped(noise.choice(pids)):
                time.sleep(0.5)

    with load(cluster), HeartbeatObserver(cluster.runtime_dir) as observer:
        stalling = threading.Thread(target=stall)
        stalling.start()
        try:
            time.sleep(12)
        finally:
            over.set()
            stalling.join()
        assert_blamed(observer, stopped_in_step(cluster, 1, inside=True), 1)


def test_pages_survive_a_kill_and_follow_the_epoch(cluster: Cluster) -> None:
    epoch = cluster.health()["epoch"]
    killed = cluster.pid(3)
    # Open the page first: the daemon may remove it as soon as it sees the rank exit.
    [incarnation] = [page.incarnation for page in read(cluster) if page.rank == 3]
    victim_page = HeartbeatReader(page_path(cluster.runtime_dir, incarnation))
    with HeartbeatObserver(cluster.runtime_dir) as observer:
        time.sleep(LEARN_S)
        assert_served(run_streams(cluster, max_tokens=40, during=lambda: os.kill(killed, signal.SIGKILL)), 40)
        assert observer.findings() <= {(FindingKind.DEAD, 3)}
    dead = victim_page.read()
    victim_page.close()
    assert (dead.pid, dead.epoch, dead.process) == (killed, epoch, ProcessState.GONE)
    assert dead.phase in (Phase.PREFILL, Phase.DECODE) and dead.step > 0

    survivors = wait_until_idle(cluster, 3)
    assert {page.epoch for page in survivors} == {epoch + 1}
    assert survivors[0].entered == survivors[0].completed
    assert 0 < survivors[0].step < dead.step, "counted from the start of the epoch"

    cluster.kill(0, 1)
    cluster.wait_for(lambda: cluster.health()["status"] == "unavailable")
    [last] = [page for page in read(cluster) if page.rank == 2]
    assert last.phase is Phase.PARKED
    beats = last.sequence

    def beating() -> bool:
        """A parked rank still sends five heartbeats per second."""
        return next(page for page in read(cluster) if page.rank == 2).sequence - beats >= 2 * 5

    cluster.wait_for(beating, 1.0 + SLACK_S)
