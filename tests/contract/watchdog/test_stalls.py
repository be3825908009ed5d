"""Which GPUs are blamed when the whole driver is slow or stalls, or when one GPU hangs."""

import time
from collections.abc import Iterator
from datetime import timedelta

import pytest

from tests.contract.watchdog.fake_daemon import Watchdog, until, watching_quickly

pytestmark = pytest.mark.contract

GPUS = 4


@pytest.fixture(scope="module")
def watchdog(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watchdog]:
    with watching_quickly(tmp_path_factory.mktemp("stalls"), GPUS) as watchdog:
        yield watchdog


@pytest.mark.slow
def test_driver_wide_stall_removes_no_gpu(watchdog: Watchdog) -> None:
    """The GPUs are not reported missing either when they rejoin the shared poller."""
    sim, daemon = watchdog.sim, watchdog.daemon
    for gpu in range(GPUS):
        sim.latency(gpu, timedelta(milliseconds=100))
    time.sleep(2.0)
    for gpu in range(GPUS):
        sim.hang(gpu)
    until(lambda: watchdog.status()["driver"]["trouble"], "a driver error", 10, watchdog.explain)
    for gpu in range(GPUS):
        sim.heal(gpu)
    until(lambda: not watchdog.status()["driver"]["trouble"], "recovery", 10, watchdog.explain)
    listed = len(daemon.gpus)
    watchdog.until_listening(60)
    assert not daemon.find_verdicts(act=True), watchdog.explain()
    assert not daemon.find_verdicts(signal="gpu_missing"), watchdog.explain()
    assert all(len(gpus) == GPUS for gpus in daemon.gpus[listed:]), "a GPU was reported missing"


@pytest.mark.slow
def test_gpu_is_opened_without_touching_a_hung_one(watchdog: Watchdog) -> None:
    """A lookup by UUID would iterate over all GPUs."""
    watchdog.until_listening()
    watchdog.daemon.verdicts.clear()
    first, _, third, _ = watchdog.gpus
    watchdog.sim.hang(0)
    watchdog.verdict(gpu=first, verdict="exclude", signal="driver_wedged")
    watchdog.sim.latency(2, timedelta(milliseconds=100))
    until(lambda: third in watchdog.status()["driver"]["children"], "isolation", 15, watchdog.explain)
    time.sleep(3.0)
    assert {body.get("gpu") for _, body in watchdog.daemon.find_verdicts(act=True)} == {first}
    assert watchdog.status()["driver"]["trouble"] is None
    # The slow GPU rejoins repeatedly, and events are lost while NVML is reinitialized for that.
    until(lambda: third in watchdog.status()["driver"]["isolated"], "isolation", 15, watchdog.explain)
    watchdog.sim.heal(2)
    until(lambda: third in watchdog.status()["driver"]["listening"], "its events", 15, watchdog.explain)
    watchdog.sim.xid(3, 79)
    watchdog.verdict(gpu=watchdog.gpus[3], verdict="exclude")


def test_errors_from_all_gpus_are_a_driver_error(watchdog: Watchdog) -> None:
    for gpu in range(GPUS):
        watchdog.sim.heal(gpu)
    watchdog.until_listening(60)
    watchdog.daemon.verdicts.clear()
    for gpu in range(GPUS):
        watchdog.sim.driver_error(gpu, 18)
    try:
        error = until(lambda: watchdog.status()["driver"]["trouble"], "a driver error", 10, watchdog.explain)
        assert error.startswith("all GPUs") and "version mismatch" in error
        time.sleep(1.0)
        assert not watchdog.daemon.find_verdicts(act=True)
    finally:
        for gpu in range(GPUS):
            watchdog.sim.heal(gpu)
