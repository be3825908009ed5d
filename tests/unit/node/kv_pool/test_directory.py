"""The KV pool's directory is private and leaves nothing behind, and a node shares it out among its ranks."""

import asyncio
import contextlib
import gc
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.kv_pool import directory, files, sizing
from elastic_daemon.node.kv_pool import manager as node
from elastic_daemon.node.kv_pool.directory import PoolDirectory, list_files, segment_path
from elastic_daemon.node.kv_pool.manager import NodePool, plan_pool
from elastic_daemon.node.kv_pool.segment import Segment
from elastic_daemon.node.kv_pool.sizing import GIB, MIB, RELEASE_DELAY_S, Demand, Room
from elastic_daemon.node.resources import Capacity
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.settings.schema import BUNDLED_MODEL, Device
from elastic_daemon.telemetry.events import EventLog
from elastic_daemon.wire.zygote_messages import Configure, ForkRank, ModelInfo
from tests.support.kv_blocks import LAYOUT

MODEL = ModelInfo("m", 16, 8, directory=str(BUNDLED_MODEL), kv_cache_bytes=8 * MIB)

KILLED_OWNER = """
import os, pathlib, sys
from elastic_daemon.node.kv_pool import directory, files
from elastic_daemon.node.runtime.directory import RuntimeDir
directory.SHARED_MEMORY_DIR = pathlib.Path(sys.argv[1])
runtime = RuntimeDir(pathlib.Path(sys.argv[1], "killed"))
runtime.initialize()
directory.PoolDirectory(runtime, wanted=True).ensure()
os.write(files.create_file(directory.segment_path(runtime.kv_pool_dir, 1)), b"blocks")
os.kill(os.getpid(), 9)
"""


@pytest.fixture
def shm(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as path:
        monkeypatch.setattr(directory, "SHARED_MEMORY_DIR", Path(path))
        yield Path(path)


@pytest.fixture
def runtime(shm: Path) -> Iterator[RuntimeDir]:
    with contextlib.closing(RuntimeDir(shm / "run")) as runtime:
        runtime.initialize()
        yield runtime


@pytest.fixture
def owner(runtime: RuntimeDir) -> Iterator[PoolDirectory]:
    with contextlib.closing(PoolDirectory(runtime, wanted=True)) as owner:
        owner.ensure()
        yield owner


def pools(shm: Path) -> set[Path]:
    return set(shm.glob(f"{directory.DIRECTORY_PREFIX}*"))


def fork_request(incarnation: int) -> ForkRank:
    return ForkRank(0, incarnation, (0,), 8, 1, (), "info", "", "", "", "", None, "", "")


def test_directory_is_private_and_goes_with_its_segments(shm: Path, runtime: RuntimeDir, owner: PoolDirectory) -> None:
    assert pools(shm) == {runtime.kv_pool_dir.resolve()}
    assert stat.S_IMODE(runtime.kv_pool_dir.stat().st_mode) == 0o700
    segment_path(runtime.kv_pool_dir, 1).touch()
    owner.close()
    owner.ensure()
    assert not pools(shm)
    assert not runtime.kv_pool_dir.is_symlink()


def test_next_start_removes_only_leftovers(shm: Path, runtime: RuntimeDir, owner: PoolDirectory) -> None:
    assert subprocess.run([sys.executable, "-c", KILLED_OWNER, shm], check=False).returncode == -9
    (leftover,) = pools(shm) - {runtime.kv_pool_dir.resolve()}
    assert segment_path(leftover, 1).is_symlink()
    assert not [path for path in leftover.iterdir() if path.exists()], "no data outlives the owner"
    (link := shm / f"{directory.DIRECTORY_PREFIX}link").symlink_to(runtime.path)
    PoolDirectory(runtime, wanted=False)
    assert pools(shm) == {runtime.kv_pool_dir.resolve(), link}


def test_directory_of_another_user_is_kept(shm: Path, runtime: RuntimeDir, monkeypatch: pytest.MonkeyPatch) -> None:
    (other := shm / f"{directory.DIRECTORY_PREFIX}other").mkdir()
    monkeypatch.setattr(os, "geteuid", lambda: other.stat().st_uid + 1)
    PoolDirectory(runtime, wanted=False)
    assert other.exists()


def test_deleted_directory_is_replaced_and_its_name_is_not_trusted(runtime: RuntimeDir, owner: PoolDirectory) -> None:
    shutil.rmtree(old := runtime.kv_pool_dir.resolve())
    old.mkdir()
    with pytest.raises(FileNotFoundError):
        segment_path(runtime.kv_pool_dir, 1).touch()
    owner.ensure()
    segment_path(runtime.kv_pool_dir, 1).touch()
    assert not list(old.iterdir())


def test_link_follows_the_runtime_directory(runtime: RuntimeDir, owner: PoolDirectory) -> None:
    segment_path(runtime.kv_pool_dir, 1).touch()
    shutil.rmtree(runtime.path)
    runtime.check()
    owner.ensure()
    assert list(list_files(runtime.kv_pool_dir)) == [1]


@pytest.mark.parametrize("delete", [files.delete_file, Path.unlink])
def test_segment_has_no_name_and_lives_as_long_as_its_link(runtime, owner, delete):
    path = segment_path(runtime.kv_pool_dir, 1)
    gc.collect()  # or the sockets that earlier tests left could close meanwhile
    descriptors = len(os.listdir("/proc/self/fd"))
    Segment.create(path, LAYOUT, 4).close()
    owner.ensure()
    with Segment.open(path, LAYOUT) as segment:
        assert segment.slots == 4
    with pytest.raises(FileExistsError):
        Segment.create(path, LAYOUT, 4)
    with path.open("rb") as inherited_by_a_fork:
        assert os.fstat(inherited_by_a_fork.fileno()).st_nlink == 0
        delete(path)
        owner.ensure()
        assert os.fstat(inherited_by_a_fork.fileno()).st_blocks == 0
    assert len(os.listdir("/proc/self/fd")) == descriptors


def test_more_ranks_than_spare_files_wait_for_the_owner(runtime, owner, monkeypatch):
    monkeypatch.setattr(files.time, "sleep", lambda _: owner.ensure())
    paths = [segment_path(runtime.kv_pool_dir, one) for one in range(2 * files.SPARE_FILES + 1)]
    for path in paths:
        os.close(files.create_file(path))
    assert len({path.stat().st_ino for path in paths}) == len(paths)


@pytest.mark.usefixtures("owner")
def test_without_spare_files_no_named_file_is_created(runtime, monkeypatch):
    monkeypatch.setattr(files, "RESTOCK_TIMEOUT_S", 0.05)
    for path in runtime.kv_pool_dir.iterdir():
        path.unlink()
    with pytest.raises(TimeoutError):
        Segment.create(segment_path(runtime.kv_pool_dir, 1), LAYOUT, 4)
    assert not os.listdir(runtime.kv_pool_dir)


@pytest.mark.usefixtures("owner")
def test_deleting_a_link_keeps_a_file_that_has_a_name(shm, runtime):
    (named := shm / "named").write_text("kept")
    (link := segment_path(runtime.kv_pool_dir, 1)).symlink_to(named)
    files.delete_file(link)
    assert (link.is_symlink(), named.read_text()) == (False, "kept")


@pytest.mark.usefixtures("owner")
def test_there_is_no_pool_if_ranks_cannot_reach_the_owners_files(runtime):
    runtime.use_plain_path()
    size, _ = plan_pool(runtime, Configure((), 2, 2, 1, Device.CPU, 1, kv_pool=True), MODEL, 2)
    assert (size.rank_bytes, "/proc" in size.reason) == (0, True)


def test_without_a_tmpfs_only_an_explicit_size_is_an_error(
    runtime: RuntimeDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(directory, "is_memory_backed", lambda _: False)
    PoolDirectory(runtime, wanted=True).ensure()
    size, _ = plan_pool(runtime, Configure((), 2, 2, 1, Device.CPU, 1, kv_pool=True), MODEL, 2)
    assert (size.rank_bytes, bool(size.reason)) == (0, True)
    with pytest.raises(ConfigError):
        plan_pool(runtime, Configure((), 2, 2, 1, Device.CPU, 1, kv_pool=True, kv_pool_bytes=MIB), MODEL, 2)


@pytest.mark.usefixtures("owner")
def test_ranks_that_start_together_share_what_is_left(runtime: RuntimeDir, monkeypatch: pytest.MonkeyPatch) -> None:
    room = Room([Capacity(4 * GIB, 10 * GIB)], Capacity(10 * GIB, 10 * GIB))
    monkeypatch.setattr(node, "measure_room", lambda _: room)
    pool = NodePool(runtime, EventLog(), tuple, lambda: False)
    pool.rank_bytes, pool.demand = GIB, Demand(3, 1, rank_bytes=GIB)
    assert [pool.assign(fork_request(one)).kv_pool_bytes for one in (1, 2, 3)] == [GIB, GIB // 2, 0]
    pool.on_rank_exit((0, 1))
    pool.on_rank_exit((0, 2))
    assert pool.assign(fork_request(4)).kv_pool_bytes == GIB


@pytest.mark.usefixtures("owner")
def test_only_dead_segments_that_nobody_awaits_are_deleted(runtime: RuntimeDir) -> None:
    awaited = True
    pool = NodePool(runtime, EventLog(), lambda: [(0, 1)], lambda: awaited)
    pool.demand = Demand(1, 1)
    for name in ("1-0.kv", "12-0.kv", "12-received1.kv", "epoch"):
        (runtime.kv_pool_dir / name).touch()

    def left_at(now: float) -> set[str]:
        asyncio.run(pool.check(now))
        return {name for name in os.listdir(runtime.kv_pool_dir) if not name.startswith(files.SPARE_PREFIX)}

    assert len(left_at(0)) == len(left_at(100)) == 4
    awaited = False
    assert len(left_at(101)) == 4
    assert left_at(100 + RELEASE_DELAY_S) == {"1-0.kv", "epoch"}
    pool.clear()
    assert not list_files(runtime.kv_pool_dir)


@pytest.mark.usefixtures("owner")
@pytest.mark.parametrize(("ranks", "together", "tmpfs_segments"), [(4, 1, 100), (4, 3, 100), (1, 1, 100), (4, 1, 4.6)])
async def test_repeated_deaths_stay_within_the_limit_and_every_rank_gets_its_share(
    runtime: RuntimeDir, monkeypatch: pytest.MonkeyPatch, ranks: int, together: int, tmpfs_segments: float
) -> None:
    def segments() -> set[int]:
        return set(list_files(runtime.kv_pool_dir))

    def measure(_: Path) -> Room:
        total = int(tmpfs_segments * GIB)
        return Room([Capacity(100 * GIB, 100 * GIB)], Capacity(total - len(segments()) * GIB, total))

    async def start(incarnation: int) -> None:
        await pool.make_room()
        assert pool.assign(fork_request(incarnation)).kv_pool_bytes == GIB
        await asyncio.sleep(0)  # the fork
        live.append((0, incarnation))
        segment_path(runtime.kv_pool_dir, incarnation).touch()
        assert len(segments()) <= pool.demand.segments

    monkeypatch.setattr(node, "measure_room", measure)
    monkeypatch.setattr(sizing, "RELEASE_DELAY_S", 0.01)
    live: list[tuple[int, int]] = []
    pool = NodePool(runtime, EventLog(), lambda: live, lambda: True)
    pool.rank_bytes, pool.demand = GIB, Demand(ranks, 1)
    await asyncio.gather(*map(start, range(ranks)))
    for first in range(ranks, 12, together):
        for _ in range(together):
            pool.on_rank_exit(live.pop(0))
        await asyncio.gather(*map(start, range(first, first + together)))
        assert segments() >= {incarnation for _, incarnation in live}
        assert len(segments()) == min(pool.demand.segments, int(tmpfs_segments)), "no more is deleted than necessary"


@pytest.mark.usefixtures("owner")
async def test_awaited_segments_beyond_the_limit_are_deleted(runtime: RuntimeDir) -> None:
    pool = NodePool(runtime, EventLog(), lambda: [(0, 9)], lambda: True)
    pool.demand = Demand(2, 1)
    for incarnation in (9, 4, 3, 2, 1):
        segment_path(runtime.kv_pool_dir, incarnation).touch()
        await pool.check(10.0 - incarnation)
    assert list_files(runtime.kv_pool_dir).keys() == {9, 2, 1}
