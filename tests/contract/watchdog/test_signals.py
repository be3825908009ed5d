"""Every signal of `signals.toml`, from the simulated driver through the real pynvml to its verdict."""

import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from tests.contract.watchdog import test_nvml, test_reading, test_stalls
from tests.contract.watchdog.fake_daemon import Watchdog, until, watching_quickly
from tests.unit.watchdog.policy import test_partial_faults
from watchdog.policy.signals import SignalClass, load_signal_table
from watchdog.simulator import Simulator, Throttle

pytestmark = pytest.mark.contract

TABLE = load_signal_table()
UNLISTED_XID, UNLISTED_ACTION = 9999, 200
GONE = {"gpu_lost", "gpu_missing"}


@dataclass(frozen=True)
class Case:
    """A fault, with all `signals` that it must produce and, if that is determined, the `cause` that decides."""

    fault: Callable[[Simulator, str], object]
    verdict: str
    signals: frozenset[str]
    cause: str | None = None


def case(verdict: str, fault: Callable[[Simulator, str], object], cause: str | None, *others: str) -> Case:
    return Case(fault, verdict, frozenset({*others, *([cause] if cause else [])}), cause)


def recovery(verdict: str, action: int) -> Case:
    def fault(simulator: Simulator, gpu: str) -> None:
        simulator.recovery_action(gpu, action)

    signals = (f"recovery_action:{action}", "recovery_action_changed")
    return case(verdict, fault, None, *signals) if verdict == "suspect" else case(verdict, fault, *signals)


CASES = {
    # This comes first, because link errors do not count shortly after another GPU's failure.
    "NVLink errors": case("drain", lambda s, g: s.nvlink_errors(g, 3, 60), "nvlink_error_rate"),
    # This comes early, because after a loss, NVML may be reinitialized before the next loss is read.
    "lost": case("exclude", lambda s, g: s.lose(g), None, *GONE),
    "lost with an event": case("exclude", lambda s, g: s.lose(g, event=True), None, "gpu_unavailable"),
    "reset required": case("exclude", lambda s, g: s.reset_required(g), "reset_required"),
    "error": case("exclude", lambda s, g: s.driver_error(g), "driver_unusable", "driver_error"),
    **{f"action {action}": recovery("exclude", action) for action in (1, 2, 6, 7)},
    **{f"action {action}": recovery("drain", action) for action in (3, 4, UNLISTED_ACTION)},
    "action 5": recovery("suspect", 5),
    "remap failure": case("exclude", lambda s, g: s.remap_failure(g), "row_remap_failure"),
    "remap pending": case("suspect", lambda s, g: s.remap_pending(g), "row_remap_pending"),
    "uncorrectable ECC": case("suspect", lambda s, g: s.ecc(g), None, "ecc_double_bit", "ecc_uncorrected"),
    "corrected ECC": case("suspect", lambda s, g: s.ecc(g, corrected=True), "ecc_single_bit"),
    "corrected ECC rate": case(
        "suspect", lambda s, g: s.ecc(g, 80, corrected=True), None, "ecc_single_bit", "ecc_corrected_rate"
    ),
    "NVLink down": case("drain", lambda s, g: s.nvlink_down(g, 3), "nvlink_down"),
    "fabric": case("drain", lambda s, g: s.fabric_unhealthy(g), "fabric_unhealthy"),
    "PCIe replays": case("drain", lambda s, g: s.pcie_replays(g, 60), "pcie_replay_rate"),
    "thermal": case("drain", lambda s, g: s.throttle(g, Throttle.THERMAL), "thermal_slowdown"),
    "power brake": case("drain", lambda s, g: s.throttle(g, Throttle.POWER_BRAKE), "power_brake"),
    "software thermal": case("suspect", lambda s, g: s.throttle(g, Throttle.SW_THERMAL), "sw_thermal_slowdown"),
    "slowdown": case("suspect", lambda s, g: s.throttle(g, Throttle.HW_SLOWDOWN), "hw_slowdown"),
    "hot": case("suspect", lambda s, g: s.temperature(g, 97), "temperature"),
    "xid 13": case("suspect", lambda s, g: s.xid(g, 13), "xid:13"),
    "xid 74": case("suspect", lambda s, g: s.xid(g, 74), "xid:74"),
    "unlisted xid": case("suspect", lambda s, g: s.xid(g, UNLISTED_XID), f"xid:{UNLISTED_XID}"),
}
TESTED_ELSEWHERE = {
    "nvlink_recovery_rate": test_reading.test_nvlink_errors_use_the_supported_counters,
    "driver_late": test_nvml.test_wedged_gpu_is_excluded_within_two_seconds_and_others_are_still_polled,
    "driver_wedged": test_nvml.test_wedged_gpu_is_excluded_within_two_seconds_and_others_are_still_polled,
    "driver_slow": test_nvml.test_slow_driver_is_suspect_only,
    "driver_stalled": test_stalls.test_driver_wide_stall_removes_no_gpu,
    **dict.fromkeys(
        ("nvlink_missing", "pcie_narrow", "fabric_not_joined", "fabric_degraded"),
        test_partial_faults.test_a_gpu_that_never_worked_fully_is_suspect,
    ),
}
"""Signals with their own tests, because they take long to appear or to recover from."""

HISTORY_SIGNALS = {"repeat_offender", "quarantine", "repair_pending", "repair_failed"}
NON_DRIVER_SIGNALS = {"hung", "straggler", "nccl_async_error", *HISTORY_SIGNALS}
ALL_XIDS_GPU = len(CASES)
"""The index of the GPU after those of the cases."""


@pytest.fixture(scope="module")
def watchdog(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watchdog]:
    """Give each case its own GPU, so that evidence from other faults cannot interfere."""
    with watching_quickly(tmp_path_factory.mktemp("signals"), len(CASES) + 1) as watchdog:
        yield watchdog


def seen(watchdog: Watchdog, uuid: str) -> set[str]:
    """Return a GPU's signals from events and verdicts, except those that a busy machine causes."""
    events = [line for line in watchdog.events("driver_event") if line["gpu"] == uuid]
    evidence = [*watchdog.gpu(uuid)["evidence"]]
    for _, verdict in watchdog.daemon.find_verdicts(gpu=uuid):
        evidence += verdict["evidence"]
    signals = {f"xid:{line['number']}" if line["signal"] == "xid" else line["signal"] for line in events}
    return (signals | {item["signal"] for item in evidence}) - TESTED_ELSEWHERE.keys()


def table_entry(signal: str) -> str:
    return signal if signal in TABLE.rules else f"{signal.partition(':')[0]}:other"


@pytest.mark.parametrize("name", CASES)
@pytest.mark.slow
def test_driver_signal_is_seen_and_gets_its_verdict(watchdog: Watchdog, name: str) -> None:
    expected = CASES[name]
    uuid = watchdog.gpus[list(CASES).index(name)]
    watchdog.until_listening()
    assert not seen(watchdog, uuid)
    watchdog.daemon.verdicts.clear()
    expected.fault(watchdog.sim, uuid)
    try:
        cause: dict[str, Any] = {"signal": expected.cause} if expected.cause else {}
        _, verdict = watchdog.verdict(gpu=uuid, verdict=expected.verdict, **cause)
        assert verdict["evidence"] and verdict["reason"]
        until(lambda: expected.signals <= seen(watchdog, uuid), f"{set(expected.signals)}", 5, watchdog.explain)
        if expected.verdict == "suspect":
            time.sleep(1.0)  # longer than the hold times of this table
            assert not watchdog.daemon.find_verdicts(gpu=uuid, act=True)
        assert seen(watchdog, uuid) - expected.signals <= (GONE if "lost" in name else set())
    finally:
        watchdog.sim.heal(uuid)


def test_every_xid_is_read_with_its_number(watchdog: Watchdog) -> None:
    uuid = watchdog.gpus[ALL_XIDS_GPU]
    codes = [
        int(code)
        for kind, _, code in (signal.partition(":") for signal in TABLE.rules)
        if kind == "xid" and code.isdigit()
    ]
    watchdog.until_listening()
    for code in codes:
        watchdog.sim.xid(uuid, code)
    until(lambda: {f"xid:{code}" for code in codes} <= seen(watchdog, uuid), "all Xids", 10, watchdog.explain)
    counted = {item["signal"] for _, body in watchdog.daemon.find_verdicts(gpu=uuid) for item in body["evidence"]}
    ignored = {f"xid:{code}" for code in codes if TABLE.rule(f"xid:{code}").cls is SignalClass.IGNORE}
    assert ignored and not counted & ignored


def test_every_signal_has_a_case() -> None:
    """A new table entry needs a case here, or an explicit exemption."""
    cases = {table_entry(signal) for case in CASES.values() for signal in case.signals}
    xids = {signal for signal in TABLE.rules if signal.startswith("xid:")}
    assert "xid:other" in cases
    assert cases | xids | TESTED_ELSEWHERE.keys() | NON_DRIVER_SIGNALS == TABLE.rules.keys()
    assert not NON_DRIVER_SIGNALS & (cases | TESTED_ELSEWHERE.keys())
