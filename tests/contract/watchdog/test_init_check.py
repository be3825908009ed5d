"""A driver that works for the processes that have it open, but not for new ones."""

import pytest

from tests.contract.watchdog.fake_daemon import until, watching_quickly
from watchdog.simulator.simulator import state_path

pytestmark = pytest.mark.contract


@pytest.mark.slow
def test_failing_init_is_a_driver_error_and_no_verdict(tmp_path):
    with watching_quickly(tmp_path, 2) as watchdog:
        driver = state_path(watchdog.runtime_dir)
        hidden = driver.rename(driver.with_name("hidden"))
        error = until(lambda: watchdog.status()["driver"]["trouble"], "a driver error", 60)
        assert "NVML: Driver Not Loaded" in error
        assert len(watchdog.status()["driver"]["listening"]) == 2
        hidden.rename(driver)
        until(lambda: not watchdog.status()["driver"]["trouble"], "recovery", 60)
        assert not watchdog.daemon.find_verdicts(act=True)
