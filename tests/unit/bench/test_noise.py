"""The noise that benchmarks inject is harmless by the watchdog's own rules."""

from bench.lib.noise import APPLICATION_XIDS, IGNORED_XIDS
from watchdog.policy.signals import SignalClass, load_signal_table


def test_injected_xids_match_the_signal_table() -> None:
    table = load_signal_table()
    for code in APPLICATION_XIDS:
        cls = table.rule(f"xid:{code}").cls
        expected = (SignalClass.IGNORE,) if code in IGNORED_XIDS else (SignalClass.RESTART_RANK, SignalClass.SUSPECT)
        assert cls in expected
