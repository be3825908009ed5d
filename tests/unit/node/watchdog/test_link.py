"""WatchdogLink: GPU discovery, releases, heartbeat pages and saved state."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.node.runtime.state_files import load_barred, load_target, save_barred, save_target
from elastic_daemon.node.watchdog.gpus import GpuDiscoveryError, GpuListing
from elastic_daemon.node.watchdog.link import WatchdogLink
from elastic_daemon.node.watchdog.process import read_known_gpus
from elastic_daemon.settings.sources import load_settings
from tests.unit.node.watchdog.test_handler import FakeSupervisor
from watchdog.heartbeat.writer import HeartbeatWriter, page_path
from watchdog.policy.state import STATE_FILE_NAME
from watchdog.status import status_path, write_status

pytestmark = pytest.mark.usefixtures("clean_environment")


def make_link(runtime_dir: Path, supervisor: FakeSupervisor, **settings: object) -> WatchdogLink:
    return WatchdogLink(load_settings({"runtime_dir": runtime_dir, **settings}), supervisor)


def test_read_known_gpus(tmp_path: Path) -> None:
    assert read_known_gpus(tmp_path) == frozenset()
    write_status(tmp_path, {"gpus": [{"uuid": "GPU-a"}, {"uuid": "GPU-b"}]})
    assert read_known_gpus(tmp_path) == {"GPU-a", "GPU-b"}
    for broken in ("{", "[]", '{"gpus": [{}]}', '{"gpus": null}'):
        status_path(tmp_path).write_text(broken)
        assert read_known_gpus(tmp_path) == frozenset()


def test_page_that_cannot_be_removed_is_ignored(tmp_path: Path) -> None:
    """An exception would crash the supervisor in the middle of a recovery."""
    (page := page_path(tmp_path, 1)).mkdir(parents=True)
    make_link(tmp_path, FakeSupervisor()).remove_page(1)
    assert page.exists()


def test_only_a_known_gpu_is_released(tmp_path: Path) -> None:
    supervisor = FakeSupervisor()
    link = make_link(tmp_path, supervisor)
    write_status(tmp_path, {"gpus": [{"uuid": "GPU-a"}]})
    with pytest.raises(LookupError, match=r"GPU-spare.* GPU-a$"):
        link.release_gpu("GPU-spare")
    write_status(tmp_path, {"gpus": [{"uuid": "GPU-a"}, {"uuid": "GPU-spare"}]})
    link.release_gpu("GPU-a")
    link.release_gpu("GPU-spare")
    assert set(link._handler.bindings()["released"]) == {"GPU-a", "GPU-spare"}


def test_serving_rank_without_heartbeat_page_is_reported(tmp_path: Path) -> None:
    assert make_link(tmp_path, FakeSupervisor(), watchdog="off").view.reason is None
    link = make_link(tmp_path, FakeSupervisor())
    assert link.view.reason.endswith("page: 0, 1")
    HeartbeatWriter(tmp_path, rank=0, incarnation=1).close()
    write_status(tmp_path, {"ranks": [{"incarnation": 5, "phase": None}]})
    assert link.view.reason.endswith("page: 1")
    write_status(tmp_path, {"ranks": [{"incarnation": 5, "phase": "idle"}]})
    assert link.view.reason is None, "the watchdog still has the deleted page open"


def test_release_fails_with_watchdog_off(tmp_path: Path) -> None:
    with pytest.raises(LookupError, match="--watchdog off"):
        make_link(tmp_path, FakeSupervisor(), watchdog="off").release_gpu("GPU-a")


def test_startup_clears_simulated_gpu_state_but_keeps_target_size(tmp_path: Path) -> None:
    settings = load_settings({"runtime_dir": tmp_path})
    save_target(settings, 3)
    save_barred(settings, {"GPU-a": "no rank starts on it"})
    state_file = settings.simulated_state_dir / STATE_FILE_NAME
    state_file.write_text("{}")
    make_link(tmp_path, FakeSupervisor())._clear_simulated_state()
    assert not state_file.exists()
    assert (load_target(settings), load_barred(settings)) == (3, {})


def test_explicit_state_dir_is_not_cleared(tmp_path: Path) -> None:
    kept = {"state_dir": tmp_path / "kept"}
    save_barred(load_settings({"runtime_dir": tmp_path, **kept}), {"GPU-a": "no rank starts on it"})
    make_link(tmp_path, FakeSupervisor(), **kept)._clear_simulated_state()
    assert load_barred(load_settings({"runtime_dir": tmp_path, **kept})) == {"GPU-a": "no rank starts on it"}


Driver = Callable[[GpuListing | GpuDiscoveryError], None]


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Driver:
    """Return a function that sets the result of GPU discovery."""

    def set_result(result: GpuListing | GpuDiscoveryError) -> None:
        async def query_gpus() -> GpuListing:
            if isinstance(result, GpuDiscoveryError):
                raise result
            return result

        monkeypatch.setattr("elastic_daemon.node.watchdog.link.query_gpus", query_gpus)

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    return set_result


def listing(*uuids: str | None) -> GpuListing:
    result = GpuListing()
    result.parse_line(json.dumps({"count": len(uuids)}).encode())
    for index, uuid in enumerate(uuids):
        fields = {"error": "GPU is lost"} if uuid is None else {"uuid": uuid, "slot": f"slot-{index}"}
        result.parse_line(json.dumps({"index": index, **fields}).encode())
    return result


async def test_unreadable_gpu_does_not_hide_the_others(tmp_path: Path, driver: Driver) -> None:
    supervisor = FakeSupervisor()
    link = make_link(tmp_path, supervisor, device="cuda", state_dir=tmp_path / "state")
    driver(listing("GPU-a", None, "GPU-c"))
    await link.discover_gpus()
    assert link.uuids == ("GPU-a", "GPU-c")
    [event] = supervisor.events.since(0)
    assert (event["event"], event["gpus"]) == ("gpus_unread", {"1": "GPU is lost"})


async def test_failed_discovery_leaves_gpus_unknown(tmp_path: Path, driver: Driver) -> None:
    supervisor = FakeSupervisor()
    link = make_link(tmp_path, supervisor, device="cuda", state_dir=tmp_path / "state")
    driver(GpuDiscoveryError("it hangs"))
    await link.discover_gpus()
    assert link.uuids is None
    [event] = supervisor.events.since(0)
    assert (event["event"], event["reason"]) == ("gpus_unknown", "it hangs")


async def test_cuda_visible_devices_is_read_at_startup(
    tmp_path: Path, driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,0")
    link = make_link(tmp_path, FakeSupervisor(), device="cuda", state_dir=tmp_path / "state")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    driver(listing("GPU-a", "GPU-b", "GPU-c"))
    await link.discover_gpus()
    assert link.uuids == ("GPU-c", "GPU-a")


async def test_barred_gpu_is_loaded_and_can_be_released(tmp_path: Path, driver: Driver) -> None:
    supervisor = FakeSupervisor()
    link = make_link(tmp_path, supervisor, device="cuda", state_dir=tmp_path / "state")
    save_barred(load_settings({"state_dir": tmp_path / "state"}), {"GPU-gone": "no rank starts on it"})
    driver(listing("GPU-a"))
    await link.discover_gpus()
    assert link.barred == {"GPU-gone": "no rank starts on it"}
    [event] = supervisor.events.since(0)
    assert (event["event"], event["gpus"]) == ("gpus_still_barred", link.barred)
    link.release_gpu("GPU-gone")
    assert supervisor.dispatched == [p.GpuReleased("GPU-gone")]


@pytest.mark.parametrize("name", ["GPU-06d465fc", "GPU-06D465FC", "gpu-06d465fc", "GPU-06D465FC-47BA"])
async def test_release_accepts_a_unique_uuid_prefix(tmp_path: Path, driver: Driver, name: str) -> None:
    supervisor = FakeSupervisor()
    link = make_link(tmp_path, supervisor, device="cuda", state_dir=tmp_path / "state")
    driver(listing("GPU-06d465fc-47ba", "GPU-06e00000-0000", "GPU-1c5bf4a2-0000"))
    await link.discover_gpus()
    link.release_gpu(name)
    assert supervisor.dispatched == [p.GpuReleased("GPU-06d465fc-47ba")]
    with pytest.raises(LookupError, match=r": GPU-06d465fc-47ba, GPU-06e00000-0000(?!, )"):
        link.release_gpu("GPU-06")
    for unknown in ("GPU-", "GPU-2", "06d465fc"):
        with pytest.raises(LookupError, match=f"{unknown};.*GPU-1c5bf4a2-0000"):
            link.release_gpu(unknown)
    assert len(supervisor.dispatched) == 1
