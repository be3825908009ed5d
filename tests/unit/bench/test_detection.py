"""The trial plan and the report of bench.detection."""

import re
from collections import Counter
from typing import Any

import pytest

from bench.detection import MEASUREMENTS, SURVIVE_LOSSES, DetectionReport, Fault, batch_faults

GOOD = {"fault": Fault.XID, "rank": 3, "verdict_s": 0.02, "detect_s": 0.021, "first_token_s": 0.3, "excluded": [3]}
BASELINE = [0.1]


def test_batches_cover_all_faults_equally_and_are_survivable() -> None:
    batches = list(batch_faults(20))
    assert Counter(fault for batch in batches for fault in batch) == dict.fromkeys(Fault, 20)
    assert max(map(len, batches)) <= SURVIVE_LOSSES
    assert len(batches) == 7 * 20 / SURVIVE_LOSSES
    assert {measurement.fault for measurement in MEASUREMENTS} == set(Fault)


@pytest.mark.parametrize(
    ("changes", "values"),
    [
        ({"verdict_s": 0.2}, r"Xid 79 .* <= 1 \(is 2\)"),
        ({"first_token_s": 1.6}, r"Xid 79 .* <= 10 \(is 16\)"),
        ({"verdict_s": None}, r"\(is None\)"),
        ({"excluded": [2]}, r"rank 3\b.*\[2\]"),
        ({"excluded": []}, r"rank 3\b.*\[\]"),
    ],
)
def test_one_bad_trial_in_twenty_fails(changes: dict[str, Any], values: str) -> None:
    assert DetectionReport(trials=[GOOD] * 20, calm=BASELINE).failures() == []
    (failure,) = DetectionReport(trials=[GOOD] * 19 + [{**GOOD, **changes}], calm=BASELINE).failures()
    assert re.search(values, failure)


def test_targets_scale_with_the_machine_except_for_timers():
    slow = {**GOOD, "verdict_s": 0.2, "first_token_s": 1.6}
    assert DetectionReport(trials=[slow], calm=[0.3]).failures() == []
    wedged = {**GOOD, "fault": Fault.WEDGED, "verdict_s": 1.6}
    assert DetectionReport(trials=[wedged], calm=[0.01]).failures() == []
    assert DetectionReport(trials=[{**wedged, "verdict_s": 1.7}], calm=[0.01]).failures() != []
