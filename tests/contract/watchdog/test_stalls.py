"""A driver that is slow or stands still as a whole, and GPUs that hang beside others: who is convicted, who is not."""

from __future__ import annotations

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
@pytest.mark.ci
def test_a_driver_that_stalls_for_all_gpus_costs_none(watchdog: Watchdog) -> None:
    """Nor do they go missing later, when they are all read together again."""
    sim, daemon = watchdog.sim, watchdog.daemon
    for gpu in range(GPUS):
        sim.latency(gpu, timedelta(milliseconds=100))
    time.sleep(2.0)
    for gpu in range(GPUS):
        sim.hang(gpu)
    until(lambda: watchdog.status()["driver"]["trouble"], "trouble of the driver as a whole", 10, watchdog.explain)
    for gpu in range(GPUS):
        sim.heal(gpu)
    until(lambda: not watchdog.status()["driver"]["trouble"], "a driver that answers", 10, watchdog.explain)
    listed = len(daemon.gpus)
    watchdog.until_listening(60)
    assert not daemon.of(act=True), watchdog.explain()
    assert not daemon.of(signal="gpu_missing"), watchdog.explain()
    assert all(len(gpus) == GPUS for gpus in daemon.gpus[listed:]), "one was taken for gone"


@pytest.mark.slow
@pytest.mark.ci
def test_a_gpu_is_opened_without_touching_one_that_hangs(watchdog: Watchdog) -> None:
    """NVML goes over all GPUs to find a UUID."""
    watchdog.until_listening()
    watchdog.daemon.verdicts.clear()
    first, _, third, _ = watchdog.gpus
    watchdog.sim.hang(0)
    watchdog.verdict(gpu=first, verdict="exclude", signal="driver_wedged")
    watchdog.sim.latency(2, timedelta(milliseconds=100))
    until(lambda: third in watchdog.status()["driver"]["children"], "a child of its own", 15, watchdog.explain)
    time.sleep(3.0)
    assert {body.get("gpu") for _, body in watchdog.daemon.of(act=True)} == {first}
    assert watchdog.status()["driver"]["trouble"] is None
    # The slow GPU goes back to the others time and again. What the driver reports while they are opened anew is lost.
    until(lambda: third in watchdog.status()["driver"]["isolated"], "the slow one by itself", 15, watchdog.explain)
    watchdog.sim.heal(2)
    until(lambda: third in watchdog.status()["driver"]["listening"], "it among the others", 15, watchdog.explain)
    watchdog.sim.xid(3, 79)
    watchdog.verdict(gpu=watchdog.gpus[3], verdict="exclude")


def test_a_driver_that_answers_errors_for_all_gpus_is_the_trouble_itself(watchdog: Watchdog) -> None:
    for gpu in range(GPUS):
        watchdog.sim.heal(gpu)
    watchdog.until_listening(60)
    watchdog.daemon.verdicts.clear()
    for gpu in range(GPUS):
        watchdog.sim.driver_error(gpu, 18)
    try:
        trouble = until(lambda: watchdog.status()["driver"]["trouble"], "trouble", 10, watchdog.explain)
        assert trouble.startswith("all GPUs answer: ") and "version mismatch" in trouble
        time.sleep(1.0)
        assert not watchdog.daemon.of(act=True)
    finally:
        for gpu in range(GPUS):
            watchdog.sim.heal(gpu)
