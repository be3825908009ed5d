"""A driver that serves those who have it open, and no new process."""

from __future__ import annotations

import pytest

from tests.contract.watchdog.fake_daemon import until, watching_quickly
from watchdog.simulator.simulator import state_path

pytestmark = pytest.mark.contract


@pytest.mark.slow
@pytest.mark.ci
def test_a_driver_that_no_new_process_can_open_is_a_trouble_and_no_verdict(tmp_path):
    with watching_quickly(tmp_path, 2) as watchdog:
        driver = state_path(watchdog.runtime_dir)
        hidden = driver.rename(driver.with_name("hidden"))
        trouble = until(lambda: watchdog.status()["driver"]["trouble"], "the trouble", 60)
        assert "a new process cannot initialise NVML" in trouble
        assert len(watchdog.status()["driver"]["listening"]) == 2
        hidden.rename(driver)
        until(lambda: not watchdog.status()["driver"]["trouble"], "its end", 60)
        assert not watchdog.daemon.of(act=True)
