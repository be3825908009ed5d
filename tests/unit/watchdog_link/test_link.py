"""What the supervisor asks of the watchdog's side, beside verdicts."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from elastic_daemon.controller import protocol as p
from elastic_daemon.process.state_files import load_barred, load_target, save_barred, save_target
from elastic_daemon.settings.sources import load_settings
from elastic_daemon.watchdog_link.gpus import GpuDiscoveryError, GpuListing, read_known_gpus
from elastic_daemon.watchdog_link.link import WatchdogLink
from tests.unit.watchdog_link.test_handler import Plane
from watchdog.heartbeat.writer import HeartbeatWriter, page_path
from watchdog.policy.state import STATE_FILE_NAME
from watchdog.status import status_path, write_status

pytestmark = pytest.mark.usefixtures("clean_environment")


def side(runtime_dir: Path, plane: Plane, **settings: object) -> WatchdogLink:
    return WatchdogLink(load_settings({"runtime_dir": runtime_dir, **settings}), plane)


def test_gpus_that_the_watchdog_has_seen(tmp_path: Path) -> None:
    assert read_known_gpus(tmp_path) == frozenset()
    write_status(tmp_path, {"gpus": [{"uuid": "GPU-a"}, {"uuid": "GPU-b"}]})
    assert read_known_gpus(tmp_path) == {"GPU-a", "GPU-b"}
    for broken in ("{", "[]", '{"gpus": [{}]}', '{"gpus": null}'):
        status_path(tmp_path).write_text(broken)
        assert read_known_gpus(tmp_path) == frozenset()


def test_a_page_that_cannot_be_removed_is_left(tmp_path: Path) -> None:
    """An error would end the supervisor in the middle of a recovery."""
    (page := page_path(tmp_path, 1)).mkdir(parents=True)
    side(tmp_path, Plane()).remove_page(1)
    assert page.exists()


def test_only_a_known_gpu_is_released(tmp_path: Path) -> None:
    plane = Plane()
    watched = side(tmp_path, plane)
    write_status(tmp_path, {"gpus": [{"uuid": "GPU-a"}]})
    with pytest.raises(LookupError, match="no GPU GPU-spare is known; known are GPU-a"):
        watched.release_gpu("GPU-spare")
    write_status(tmp_path, {"gpus": [{"uuid": "GPU-a"}, {"uuid": "GPU-spare"}]})
    watched.release_gpu("GPU-a")
    watched.release_gpu("GPU-spare")
    assert set(watched._handler.bindings()["released"]) == {"GPU-a", "GPU-spare"}


def test_a_rank_that_serves_without_a_heartbeat_page_is_named(tmp_path: Path) -> None:
    assert side(tmp_path, Plane(), watchdog="off").view.reason is None
    watched = side(tmp_path, Plane())
    assert watched.view.reason == "ranks that are not watched, since they have no heartbeat page: 0, 1"
    HeartbeatWriter(tmp_path, rank=0, incarnation=1).close()
    write_status(tmp_path, {"ranks": [{"incarnation": 5, "phase": None}]})
    assert watched.view.reason.endswith("page: 1")
    write_status(tmp_path, {"ranks": [{"incarnation": 5, "phase": "idle"}]})
    assert watched.view.reason is None, "its file was removed, and the watchdog has it open"


def test_without_a_watchdog_nothing_is_in_quarantine(tmp_path: Path) -> None:
    with pytest.raises(LookupError, match="--watchdog off"):
        side(tmp_path, Plane(), watchdog="off").release_gpu("GPU-a")


def test_a_start_forgets_simulated_gpus_and_not_the_target(tmp_path: Path) -> None:
    settings = load_settings({"runtime_dir": tmp_path})
    save_target(settings, 3)
    save_barred(settings, {"GPU-a": "no rank starts on it"})
    remembered = settings.simulated_state_dir / STATE_FILE_NAME
    remembered.write_text("{}")
    side(tmp_path, Plane())._clear_simulated_state()
    assert not remembered.exists()
    assert (load_target(settings), load_barred(settings)) == (3, {})


def test_but_not_where_they_are_remembered_elsewhere(tmp_path: Path) -> None:
    kept = {"state_dir": tmp_path / "kept"}
    save_barred(load_settings({"runtime_dir": tmp_path, **kept}), {"GPU-a": "no rank starts on it"})
    side(tmp_path, Plane(), **kept)._clear_simulated_state()
    assert load_barred(load_settings({"runtime_dir": tmp_path, **kept})) == {"GPU-a": "no rank starts on it"}


Driver = Callable[[GpuListing | GpuDiscoveryError], None]


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Driver:
    """What the driver answers on CUDA."""

    def answers(answer: GpuListing | GpuDiscoveryError) -> None:
        async def ask() -> GpuListing:
            if isinstance(answer, GpuDiscoveryError):
                raise answer
            return answer

        monkeypatch.setattr("elastic_daemon.watchdog_link.link.query_gpus", ask)

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    return answers


def listing(*uuids: str | None) -> GpuListing:
    made = GpuListing()
    made.parse_line(json.dumps({"count": len(uuids)}).encode())
    for index, uuid in enumerate(uuids):
        said = {"error": "GPU is lost"} if uuid is None else {"uuid": uuid, "slot": f"slot-{index}"}
        made.parse_line(json.dumps({"index": index, **said}).encode())
    return made


async def test_seven_of_eight_are_known_where_one_is_wedged(tmp_path: Path, driver: Driver) -> None:
    plane = Plane()
    watched = side(tmp_path, plane, device="cuda", state_dir=tmp_path / "state")
    driver(listing("GPU-a", None, "GPU-c"))
    await watched.discover_gpus()
    assert watched.uuids == ("GPU-a", "GPU-c")
    [said] = plane.events.since(0)
    assert (said["event"], said["gpus"]) == ("gpus_unread", {"1": "GPU is lost"})


async def test_a_driver_that_tells_nothing_leaves_them_unknown(tmp_path: Path, driver: Driver) -> None:
    plane = Plane()
    watched = side(tmp_path, plane, device="cuda", state_dir=tmp_path / "state")
    driver(GpuDiscoveryError("it hangs"))
    await watched.discover_gpus()
    assert watched.uuids is None
    [said] = plane.events.since(0)
    assert (said["event"], said["reason"]) == ("gpus_unknown", "it hangs")


async def test_cuda_visible_devices_of_the_start_is_what_counts(
    tmp_path: Path, driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,0")
    watched = side(tmp_path, Plane(), device="cuda", state_dir=tmp_path / "state")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    driver(listing("GPU-a", "GPU-b", "GPU-c"))
    await watched.discover_gpus()
    assert watched.uuids == ("GPU-c", "GPU-a")


async def test_what_was_barred_is_known_at_the_start_and_can_be_released(tmp_path: Path, driver: Driver) -> None:
    plane = Plane()
    watched = side(tmp_path, plane, device="cuda", state_dir=tmp_path / "state")
    save_barred(load_settings({"state_dir": tmp_path / "state"}), {"GPU-gone": "no rank starts on it"})
    driver(listing("GPU-a"))
    await watched.discover_gpus()
    assert watched.barred == {"GPU-gone": "no rank starts on it"}
    [said] = plane.events.since(0)
    assert (said["event"], said["gpus"]) == ("gpus_still_barred", watched.barred)
    watched.release_gpu("GPU-gone")
    assert plane.told == [p.GpuReleased("GPU-gone")]


async def test_the_beginning_of_a_uuid_is_enough(tmp_path: Path, driver: Driver) -> None:
    plane = Plane()
    watched = side(tmp_path, plane, device="cuda", state_dir=tmp_path / "state")
    driver(listing("GPU-06d465fc-47ba", "GPU-06e00000-0000", "GPU-1c5bf4a2-0000"))
    await watched.discover_gpus()
    watched.release_gpu("GPU-06d465fc")
    assert plane.told == [p.GpuReleased("GPU-06d465fc-47ba")]
    with pytest.raises(LookupError, match="several GPUs: GPU-06d465fc-47ba, GPU-06e00000-0000"):
        watched.release_gpu("GPU-06")
    for unknown in ("GPU-", "GPU-2", "06d465fc"):
        with pytest.raises(LookupError, match=f"no GPU {unknown} is known"):
            watched.release_gpu(unknown)
    assert len(plane.told) == 1
