"""Adapters in the state directory open intact, or not at all."""

import asyncio
import json

import pytest

from elastic_daemon.controller.adapters import Adapter, AdapterCatalog, Withheld
from elastic_daemon.errors import OperationUnavailable, StartError
from elastic_daemon.head.supervisor.adapters.store import AdapterStore, StoredAdapters
from elastic_daemon.node.runtime.directory import RuntimeDir
from elastic_daemon.settings.schema import Settings

DIGEST = "d" * 32
LOADED, INITIAL = Adapter("sql", "/new", DIGEST, "w", "c"), Adapter("sql", "/old", "0" * 32)
STORED = StoredAdapters(AdapterCatalog((LOADED,), (INITIAL,), (Withheld(LOADED, "why"),)), (INITIAL,), 3)
FORMAT_1 = """{"version": 1, "runtime_dir": "/run/elastic-daemon", "at": 1799500000.0, "term": 3,
 "initial": [{"name": "sql", "path": "/old", "digest": "00000000000000000000000000000000", "weights": "", "config": ""}],
 "catalog": {
  "served": [{"name": "sql", "path": "/new", "digest": "DIGEST", "weights": "w", "config": "c"}],
  "retired": [{"name": "sql", "path": "/old", "digest": "00000000000000000000000000000000", "weights": "", "config": ""}],
  "withheld": [{"adapter": {"name": "sql", "path": "/new", "digest": "DIGEST", "weights": "w", "config": "c"}, "reason": "why"}]
}}""".replace("DIGEST", DIGEST)  # noqa: E501
"""As that format was first written. Never change it."""


@pytest.fixture
def runtime(socket_dir):
    (directory := RuntimeDir(socket_dir / "run")).initialize()
    (directory.adapters_dir / DIGEST).write_bytes(b"weights")
    yield directory
    directory.close()


def open_store(tmp_path, runtime, port=8000, runtime_dir=None):
    return AdapterStore(Settings(state_dir=tmp_path, port=port, runtime_dir=runtime_dir or runtime.path), runtime)


def test_format_1_opens_and_anything_else_stops_the_start_and_stays(tmp_path, runtime):
    (catalog := tmp_path / "adapters-8000/catalog.json").parent.mkdir()
    catalog.write_text(FORMAT_1)
    assert asyncio.run(open_store(tmp_path, runtime).load()) == STORED
    for text in (FORMAT_1[:-9], "", "[]", json.dumps(json.loads(FORMAT_1) | {"version": 2})):
        catalog.write_text(text)
        with pytest.raises(StartError, match=str(catalog.parent)):
            asyncio.run(open_store(tmp_path, runtime).load())
        assert catalog.read_text() == text


def test_a_daemon_is_known_by_its_port_or_its_runtime_directory(tmp_path, runtime):
    asyncio.run(open_store(tmp_path, runtime).save(STORED))
    assert asyncio.run(open_store(tmp_path, runtime, 8001, tmp_path / "other").load()) is None
    assert asyncio.run(open_store(tmp_path, runtime, 8000, tmp_path / "other").load()) == STORED
    assert asyncio.run(open_store(tmp_path, runtime, 8002).load()) == STORED


@pytest.mark.parametrize("is_damaged", [False, True])
def test_only_an_intact_file_returns(tmp_path, runtime, is_damaged):
    asyncio.run((store := open_store(tmp_path, runtime)).save(STORED))
    (copy := runtime.adapters_dir / DIGEST).unlink()
    if is_damaged:
        next(tmp_path.glob(f"*/{DIGEST}.*")).write_bytes(b"weighty")
    asyncio.run(store.copy_back({DIGEST}))
    assert not copy.exists() if is_damaged else copy.read_bytes() == b"weights"


def test_a_failed_write_keeps_the_catalog_and_the_next_one_deletes_unused_files(tmp_path, runtime, monkeypatch):
    def fail(_):
        raise OSError(28, "No space left on device")

    asyncio.run((store := open_store(tmp_path, runtime)).save(STORED))
    empty = StoredAdapters(AdapterCatalog(), (), 0)
    with monkeypatch.context() as patch, pytest.raises(OperationUnavailable, match="No space"):
        patch.setattr("os.fsync", fail)
        asyncio.run(store.save(empty))
    assert asyncio.run(store.load()) == STORED and len(list(tmp_path.glob("*/*"))) == 2
    asyncio.run(store.save(empty))
    assert asyncio.run(store.load()) == empty and len(list(tmp_path.glob("*/*"))) == 1
