"""A process is hung after a silence during which its observer was running."""

from elastic_daemon.node.processes.event_loop_liveness import HANG_TIMEOUT_S, HangDetector


def hang_times(checks, heartbeats=()):
    detector, hangs = HangDetector(), []
    for now in checks:
        if now in heartbeats:
            detector.reset()
        if detector.check_hung(now, HANG_TIMEOUT_S):
            hangs.append(now)
    return hangs


def test_hang_is_reported_once_per_timeout():
    assert hang_times(range(150)) == [HANG_TIMEOUT_S, 2 * HANG_TIMEOUT_S]


def test_heartbeat_resets_timer():
    assert not hang_times(range(150), heartbeats=(50, 100))


def test_observer_pause_does_not_count():
    assert not hang_times([0, 1, 3600, 3601])
