"""The head's own node: GPU discovery, releases, heartbeat pages and barred GPUs."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from elastic_daemon.controller import protocol as p
from elastic_daemon.head.supervisor.links.head_node import count_local_ranks, describe_watchdog, list_gpus
from elastic_daemon.head.supervisor.state.persistence import clear_simulated_state
from elastic_daemon.node.runtime.state_files import load_barred, load_target, save_barred, save_target
from elastic_daemon.node.watchdog.gpus import GpuDiscoveryError
from elastic_daemon.node.watchdog.process import read_known_gpus
from elastic_daemon.settings.schema import Device
from elastic_daemon.settings.sources import load_settings
from elastic_daemon.wire.node_messages import RankExited
from tests.unit.controller.driver import Shell
from tests.unit.node.watchdog.fake_supervisor import FakeSupervisor, listing
from watchdog.heartbeat.writer import HeartbeatWriter, page_path
from watchdog.policy.state import STATE_FILE_NAME
from watchdog.status import status_path, write_status

pytestmark = pytest.mark.usefixtures("clean_environment")


def test_read_known_gpus(tmp_path: Path) -> None:
    assert read_known_gpus(tmp_path) == frozenset()
    write_status(tmp_path, {"gpus": [{"uuid": "GPU-a"}, {"uuid": "GPU-b"}]})
    assert read_known_gpus(tmp_path) == {"GPU-a", "GPU-b"}
    for broken in ("{", "[]", '{"gpus": [{}]}', '{"gpus": null}'):
        status_path(tmp_path).write_text(broken)
        assert read_known_gpus(tmp_path) == frozenset()


async def test_page_that_cannot_be_removed_is_ignored(supervisors) -> None:
    """An exception would crash the supervisor in the middle of a recovery."""
    node = supervisors.make().links.head_node
    (page := page_path(supervisors.directory, 1)).mkdir(parents=True)
    node._on_rank_report(RankExited(0, 1, None))
    assert page.exists()


async def test_only_a_known_gpu_is_released(supervisors) -> None:
    supervisor = supervisors.make()
    write_status(supervisors.directory, {"gpus": [{"uuid": "GPU-a"}]})
    with pytest.raises(LookupError, match=r"GPU-spare.* GPU-a$"):
        supervisor.plane.release_gpu("GPU-spare")
    write_status(supervisors.directory, {"gpus": [{"uuid": "GPU-a"}, {"uuid": "GPU-spare"}]})
    supervisor.plane.release_gpu("GPU-a")
    supervisor.plane.release_gpu("GPU-spare")
    assert set(supervisor.links.head_node.watchdog_handler.bindings()["released"]) == {"GPU-a", "GPU-spare"}
    assert [event["gpu"] for event in supervisor.links.events.since(1)] == ["GPU-a", "GPU-spare"]


def test_serving_rank_without_heartbeat_page_is_reported(tmp_path: Path) -> None:
    def reason(**flags):
        settings = load_settings({"runtime_dir": tmp_path, **flags})
        return describe_watchdog(Mock(error=None), settings, FakeSupervisor().health).reason

    assert reason(watchdog="off") is None
    assert reason().endswith("page: 0, 1")
    HeartbeatWriter(tmp_path, rank=0, incarnation=1).close()
    write_status(tmp_path, {"ranks": [{"incarnation": 5, "phase": None}]})
    assert reason().endswith("page: 1")
    write_status(tmp_path, {"ranks": [{"incarnation": 5, "phase": "idle"}]})
    assert reason() is None, "the watchdog still has the deleted page open"


async def test_release_fails_with_watchdog_off(supervisors) -> None:
    with pytest.raises(LookupError, match="--watchdog off"):
        supervisors.make(watchdog="off").plane.release_gpu("GPU-a")


def test_startup_clears_simulated_gpu_state_but_keeps_target_size(tmp_path: Path) -> None:
    settings = load_settings({"runtime_dir": tmp_path})
    save_target(settings, 3)
    save_barred(settings, {"GPU-a": "no rank starts on it"})
    state_file = settings.simulated_state_dir / STATE_FILE_NAME
    state_file.write_text("{}")
    clear_simulated_state(settings)
    assert not state_file.exists()
    assert (load_target(settings), load_barred(settings)) == (3, {})


def test_explicit_state_dir_is_not_cleared(tmp_path: Path) -> None:
    settings = load_settings({"runtime_dir": tmp_path, "state_dir": tmp_path / "kept"})
    save_barred(settings, {"GPU-a": "no rank starts on it"})
    clear_simulated_state(settings)
    assert load_barred(settings) == {"GPU-a": "no rank starts on it"}


@pytest.fixture
def on_gpus(supervisors, tmp_path, monkeypatch):
    """Return a function that makes a supervisor, and lets it discover GPUs with the given result."""
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)

    async def start(result, before_discovery=lambda: None):
        monkeypatch.setattr("elastic_daemon.node.node.query_gpus", AsyncMock(side_effect=[result]))
        supervisor = supervisors.make(device="cuda", state_dir=tmp_path / "state")
        before_discovery()
        await supervisor._persistence.load_barred()
        await list_gpus(supervisor.links.head_node, supervisor.settings, supervisor.links.events)
        return supervisor

    return start


async def test_unreadable_gpu_does_not_hide_the_others(on_gpus) -> None:
    links = (await on_gpus(listing("GPU-a", None, "GPU-c"))).links
    assert links.head_node.gpus == ("GPU-a", "GPU-c")
    [event] = links.events.since(1)
    assert (event["event"], event["gpus"]) == ("gpus_unread", {"1": "GPU is lost"})


async def test_failed_discovery_leaves_gpus_unknown(on_gpus) -> None:
    links = (await on_gpus(GpuDiscoveryError("it hangs"))).links
    assert links.head_node.gpus is None
    [event] = links.events.since(1)
    assert (event["event"], event["reason"]) == ("gpus_unknown", "it hangs")


async def test_cuda_visible_devices_is_read_at_startup(on_gpus, monkeypatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,0")
    gpus = listing("GPU-a", "GPU-b", "GPU-c")
    supervisor = await on_gpus(gpus, lambda: monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1"))
    assert supervisor.links.head_node.gpus == ("GPU-c", "GPU-a")


async def test_corruption_counts_against_a_gpu_after_a_restart_until_it_is_released(on_gpus):
    incident = p.Incident(1, 2, "GPU-a", p.CorruptionCause.AUDIT, 1e9, repaired=True)
    for incidents in ((incident,), ()):
        supervisor = await on_gpus(listing("GPU-a"))
        supervisor._persistence.save_snapshot = lambda: None
        supervisor._persistence.on_controller_snapshot(replace(Shell().snapshot, incidents=incidents))
        await supervisor.links.tasks.drain(10)
        assert (await on_gpus(listing("GPU-a")))._persistence.incidents == incidents


async def test_barred_gpu_is_loaded_and_can_be_released(tmp_path: Path, on_gpus) -> None:
    save_barred(load_settings({"state_dir": tmp_path / "state"}), barred := {"GPU-gone": "no rank starts on it"})
    supervisor = await on_gpus(listing("GPU-a"))
    [event] = supervisor.links.events.since(1)
    assert (event["event"], event["gpus"]) == ("gpus_still_barred", barred)
    supervisor.plane.release_gpu("GPU-gone")
    assert supervisor.links.loop.pending.drain() == (p.GpuReleased("GPU-gone"),)


@pytest.mark.parametrize("name", ["GPU-06d465fc", "GPU-06D465FC", "gpu-06d465fc", "GPU-06D465FC-47BA"])
async def test_release_accepts_a_unique_uuid_prefix(on_gpus, name: str) -> None:
    supervisor = await on_gpus(listing("GPU-06d465fc-47ba", "GPU-06e00000-0000", "GPU-1c5bf4a2-0000"))
    supervisor.plane.release_gpu(name)
    with pytest.raises(LookupError, match=r": GPU-06d465fc-47ba, GPU-06e00000-0000(?!, )"):
        supervisor.plane.release_gpu("GPU-06")
    for unknown in ("GPU-", "GPU-2", "06d465fc"):
        with pytest.raises(LookupError, match=f"{unknown};.*GPU-1c5bf4a2-0000"):
            supervisor.plane.release_gpu(unknown)
    assert supervisor.links.loop.pending.drain() == (p.GpuReleased("GPU-06d465fc-47ba"),)


@pytest.mark.parametrize("device", Device)
def test_head_node_starts_with_fewer_or_more_gpus_than_local_ranks(device: Device) -> None:
    settings, gpus = Mock(device=device, local_ranks=8, ranks_per_gpu=1), tuple("abcdefg")
    with capture_logs() as logs:
        assert count_local_ranks(settings, gpus, 1) == 7
    assert [entry["event"] for entry in logs] == ["gpus_missing"]
    settings.local_ranks = 6
    assert count_local_ranks(settings, gpus, 1) == 6
