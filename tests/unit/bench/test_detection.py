"""What the benchmark of detection makes of its trials."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from bench.detection import MEASUREMENTS, SURVIVE_LOSSES, DetectionReport, Fault, batch_faults
from bench.lib.load_generator import StreamCounts
from tests.unit.bench.reports import shown

GOOD = {"fault": Fault.XID, "rank": 3, "verdict_s": 0.02, "detect_s": 0.021, "first_token_s": 0.3, "excluded": [3]}
CALM = [0.1]


def test_every_fault_is_tried_as_often_and_no_life_has_too_many() -> None:
    planned = list(batch_faults(20))
    assert Counter(fault for life in planned for fault in life) == dict.fromkeys(Fault, 20)
    assert max(map(len, planned)) <= SURVIVE_LOSSES
    assert len(planned) == 7 * 20 / SURVIVE_LOSSES
    assert {fault for fault, *_ in MEASUREMENTS} == set(Fault)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"verdict_s": 0.2}, "Xid 79 until the verdict: p99 / undisturbed wait <= 1 (is 2)"),
        ({"first_token_s": 1.6}, "first token from survivors: p99 / undisturbed wait <= 10 (is 16)"),
        ({"verdict_s": None}, "(is None)"),
        ({"excluded": [2]}, "rank 3: excluded [2]"),
        ({"excluded": []}, "rank 3: excluded []"),
    ],
)
def test_one_bad_trial_in_twenty_shows(changes: dict[str, Any], said: str) -> None:
    assert DetectionReport(trials=[GOOD] * 20, calm=CALM).failures() == []
    (wrong,) = DetectionReport(trials=[GOOD] * 19 + [{**GOOD, **changes}], calm=CALM).failures()
    assert said in wrong


def test_a_slower_machine_may_take_longer_but_its_timers_do_not():
    slow = {**GOOD, "verdict_s": 0.2, "first_token_s": 1.6}
    assert DetectionReport(trials=[slow], calm=[0.3]).failures() == []
    wedged = {**GOOD, "fault": Fault.WEDGED, "verdict_s": 1.6}
    assert DetectionReport(trials=[wedged], calm=[0.01]).failures() == []
    assert DetectionReport(trials=[{**wedged, "verdict_s": 1.7}], calm=[0.01]).failures() != []


def test_the_report_has_all_that_is_wrong() -> None:
    text = shown(DetectionReport(["life 2: no port"], StreamCounts(2, lost=1), [GOOD] * 2, CALM))
    assert "first token from survivors" in text and "<= 10 met" in text
    assert "not as it must be: life 2: no port" in text and "2 streams: 1 lost" in text
