"""Reads the time column of a load trace. A number counts as a time only if its unit is certain."""

import time
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from watchdog.system.text_files import TextFileError

ELAPSED_UNITS_S: Final = {"minute": 60.0, "second": 1.0}
"""By column name."""

DAY_S: Final = 86400
EARLIEST: Final = datetime(2010, 1, 1, tzinfo=UTC).timestamp()
SPREADSHEET_EPOCH: Final = datetime(1899, 12, 30, tzinfo=UTC).timestamp()

EXPECTED: Final = (
    "expected a time such as 2026-12-01 08:30:00, a Unix time, or a spreadsheet's day number. For elapsed time, use "
    "plain numbers in a column named `minute` or `second`"
)


def parse_date(line: int, cell: str) -> float:
    try:
        moment = datetime.fromisoformat(cell)
    except ValueError as error:
        raise TextFileError(f"{cell!r}: {EXPECTED}", line) from error
    return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()


def to_seconds(line: int, column: str, values: Sequence[float]) -> list[float]:
    """Convert numbers by the unit that makes the first a recent date, or else by the name of their column."""

    def is_recent(seconds: float) -> bool:
        return EARLIEST <= seconds <= time.time() + 366 * DAY_S

    for per_second in (1, 1e3, 1e6, 1e9):
        if is_recent(values[0] / per_second):
            return [value / per_second for value in values]
    may_be_days = column not in ELAPSED_UNITS_S or not all(value.is_integer() for value in values)
    if may_be_days and is_recent(SPREADSHEET_EPOCH + values[0] * DAY_S):
        return [round(value * DAY_S) for value in values]  # spreadsheets round the fraction
    if column not in ELAPSED_UNITS_S:
        raise TextFileError(f"{values[0]:.15g}: {EXPECTED}", line)
    return [value * ELAPSED_UNITS_S[column] for value in values]
