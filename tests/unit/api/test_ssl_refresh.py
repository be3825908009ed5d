"""Renewed certificate files are reported once, and only after they have settled."""

import asyncio
import contextlib
import os
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from elastic_daemon.api.ssl_refresh import _read_stamps, reload_certificate_async, watch_files

POLL_S = 0.02


@contextlib.asynccontextmanager
async def watched(*paths: Path) -> AsyncIterator[list[tuple[str, ...]]]:
    """Watch `paths`, and yield a list that receives their contents at each reported change."""
    changes: list[tuple[str, ...]] = []

    def changed() -> None:
        changes.append(tuple(path.read_text() if path.exists() else "-" for path in paths))

    task = asyncio.create_task(watch_files(map(str, paths), changed, POLL_S))
    await asyncio.sleep(0)
    try:
        yield changes
    finally:
        task.cancel()


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(5):
        while not condition():
            await asyncio.sleep(POLL_S / 4)


@pytest.fixture
def pair(tmp_path: Path) -> tuple[Path, Path]:
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    certificate.write_text("old")
    key.write_text("old")
    return certificate, key


async def test_change_is_reported_once(pair: tuple[Path, Path]) -> None:
    async with watched(*pair) as changes:
        await asyncio.sleep(3 * POLL_S)
        assert changes == []
        for path in pair:
            path.write_text("new!")
        await wait_until(lambda: bool(changes))
        await asyncio.sleep(4 * POLL_S)
        assert changes == [("new!", "new!")]


async def test_replaced_file_is_detected(pair: tuple[Path, Path], tmp_path: Path) -> None:
    """The new file has the same size and timestamps, so only its inode differs."""
    old = pair[0].stat()
    (fresh := tmp_path / "fresh").write_text("new")
    os.utime(fresh, ns=(old.st_atime_ns, old.st_mtime_ns))
    async with watched(*pair) as changes:
        fresh.replace(pair[0])
        await wait_until(lambda: bool(changes))
    assert changes == [("new", "old")]


@pytest.mark.parametrize(
    ("samples", "changes"),
    [
        ("aaaa", "    "),
        ("aabbb", "   b "),
        ("abcdd", "    d"),  # still being written
        ("abaab", "     "),  # back to the applied value
        ("abbcc", "  b c"),
        ("abbaa", "  b a"),
    ],
)
async def test_change_is_reported_once_it_has_settled(samples: str, changes: str, monkeypatch) -> None:
    read_stamps = Mock(side_effect=["a", *samples, EOFError])
    monkeypatch.setattr("elastic_daemon.api.ssl_refresh._read_stamps", read_stamps)
    reported = [" "] * len(samples)

    def on_change() -> None:
        index = read_stamps.call_count - 2  # the first call takes the initial sample
        reported[index] = samples[index]

    with pytest.raises(EOFError):
        await watch_files((), on_change, 0.0)
    assert "".join(reported) == changes


async def test_deleted_and_recreated_file(pair: tuple[Path, Path]) -> None:
    async with watched(*pair) as changes:
        pair[0].unlink()
        await wait_until(lambda: len(changes) == 1)
        pair[0].write_text("back")
        await wait_until(lambda: len(changes) == 2)
    assert changes == [("-", "old"), ("back", "old")]


async def test_polling_runs_off_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    threads: list[threading.Thread] = []
    monkeypatch.setattr(
        "elastic_daemon.api.ssl_refresh._read_stamps", lambda _: threads.append(threading.current_thread())
    )
    async with watched():
        await wait_until(lambda: len(threads) > 1)
    assert threading.current_thread() not in threads[1:], "only the initial sample is taken on the loop"


def test_missing_file_has_no_stamp(tmp_path: Path) -> None:
    assert _read_stamps([str(tmp_path / "none")]) == {}


@pytest.mark.parametrize("function", ["_read_stamps", "_copy_to_memory"])
def test_loop_shutdown_does_not_wait_for_hung_storage(function: str, monkeypatch: pytest.MonkeyPatch) -> None:
    entered, release, returned = threading.Event(), threading.Event(), threading.Event()

    def hang(_: object) -> None:
        if threading.current_thread() is not threading.main_thread():
            entered.set()
            release.wait(10.0)
            returned.set()

    async def serve() -> None:
        work = watch_files((), Mock(), 0.0) if function == "_read_stamps" else reload_certificate_async(Mock(), Mock())
        task = asyncio.create_task(work)
        await wait_until(entered.is_set)
        task.cancel()

    monkeypatch.setattr(f"elastic_daemon.api.ssl_refresh.{function}", hang)
    asyncio.run(serve())
    assert not returned.is_set()
    release.set()
