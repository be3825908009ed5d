"""Reads a load trace: a CSV file with one row per minute, as a script or a spreadsheet in any locale saves it."""

from __future__ import annotations

import csv
import io
import math
import re
from pathlib import Path
from typing import Final

from elastic_daemon.errors import ConfigError
from watchdog.system.text_files import TextFileError, read_text

REQUIRED_COLUMNS: Final = ("minute", "prompt_tokens", "output_tokens")
COLUMNS: Final = (*REQUIRED_COLUMNS, "requests")
DELIMITERS: Final = ",;\t|"

OUTPUT_TOKEN_WORK: Final = 4
"""The work of an output token, in prompt tokens."""

NUMBER_FORMATS: Final = {
    decimal: re.compile(
        rf"(?P<sign>[+-]?)(?P<whole>[0-9]+|[1-9][0-9]{{0,2}}(?:{group}[0-9]{{2,3}})*{group}[0-9]{{3}})"
        rf"(?:[{decimal}](?P<fraction>[0-9]+))?(?P<exponent>[eE][+-]?[0-9]+)?"
    )
    for decimal, group in ((".", r"[,'’\s]"), (",", r"[.'’\s]"))
}
"""By decimal separator. The other separator, an apostrophe or a space can group the digits."""

CODE_PAGE_NO_BREAK_SPACE: Final = "\udca0"
"""The escaped byte 0xA0, with which spreadsheets group digits in many locales."""

Row = tuple[int, dict[str, str]]  # line, cells by column


def read_trace(path: Path) -> list[float]:
    """Return the work of each minute, in prompt tokens. Raises ConfigError, with the line if there is one."""
    try:
        # Only numbers and column names count, so the other cells may be in any code page.
        return parse_trace(read_text(path, errors="surrogateescape").replace(CODE_PAGE_NO_BREAK_SPACE, " "))
    except OSError as error:
        raise ConfigError(f"--trace {path}: {error.strerror}") from error
    except TextFileError as error:
        raise ConfigError(f"--trace {path}: line {error.line}: {error}") from error


def parse_trace(text: str) -> list[float]:
    """Return the work of each minute. Raises TextFileError."""
    rows = _read_rows(text)
    decimals = _decimal_separators(rows)
    work: list[float] = []
    previous = None
    for line, cells in rows:
        values = {column: _value(line, column, cell, decimals) for column, cell in cells.items()}
        minute = values["minute"]
        if not minute.is_integer() or (previous is not None and minute != previous + 1):
            expected = "a whole minute" if previous is None else f"minute {previous + 1:.0f}"
            raise TextFileError(f"expected {expected}, got {cells['minute']!r}: list each minute once, in order", line)
        previous = minute
        work.append(values["prompt_tokens"] + OUTPUT_TOKEN_WORK * values["output_tokens"])
    if not any(work):
        raise TextFileError(f"all token counts from here to line {rows[-1][0]} are 0, so there is no peak", rows[0][0])
    return work


def _read_rows(text: str) -> list[Row]:
    lines = io.StringIO(text).readlines()
    header_line, delimiter, header = _find_header(lines)
    named = max(index for index, name in enumerate(header) if name) + 1
    positions = {column: header.index(column) for column in COLUMNS if column in header}
    reader = csv.reader(lines[header_line:], delimiter=delimiter, skipinitialspace=True)
    rows: list[Row] = []
    line = header_line + 1
    try:
        for raw in reader:
            cells = [cell.strip() for cell in raw]
            # A delimiter inside an unquoted number would move the following cells into the wrong columns.
            if (len(cells) > len(header) and any(cells[named:])) or (any(cells) and len(cells) < named):
                raise TextFileError(
                    f"{len(cells)} cells, but the header has {named}: check delimiters and quotes", line
                )
            if any(cells):
                rows.append((line, {column: cells[index] for column, index in positions.items()}))
            line = header_line + reader.line_num + 1
    except csv.Error as error:
        raise TextFileError(f"invalid CSV: {error}", line) from error
    if not rows:
        raise TextFileError("no rows follow the header", header_line)
    if len(list(csv.reader([*lines[rows[-1][0] - 1 :], "end"], delimiter=delimiter, skipinitialspace=True))[-1]) > 1:
        raise TextFileError("a quote is never closed", rows[-1][0])
    return rows


def _find_header(lines: list[str]) -> tuple[int, str, list[str]]:
    """Return the header's line, delimiter and column names. Titles, comments or `sep=;` may precede it."""
    closest, closest_line = set[str](), 1
    for line, text in enumerate(lines, 1):
        for delimiter in DELIMITERS:
            cells = next(csv.reader([text[: csv.field_size_limit()]], delimiter=delimiter, skipinitialspace=True))
            names = ["_".join(re.findall(r"[^\W_]+", cell.lower())) for cell in cells]
            found = set(REQUIRED_COLUMNS).intersection(names)
            if len(found) == len(REQUIRED_COLUMNS):
                if repeated := [column for column in COLUMNS if names.count(column) > 1]:
                    raise TextFileError(f"the column {repeated[0]} appears twice", line)
                return line, delimiter, names
            if len(found) > len(closest):
                closest, closest_line = found, line
    missing = ", ".join(column for column in REQUIRED_COLUMNS if column not in closest)
    raise TextFileError(f"expected a CSV header with {', '.join(REQUIRED_COLUMNS)}; missing: {missing}", closest_line)


def _decimal_separators(rows: list[Row]) -> list[str]:
    """Return the separators that fit the whole file: `0.5` or `1,234,567` anywhere settles what `1,234` means."""
    decimals, evidence = list(NUMBER_FORMATS), ""
    for line, cells in rows:
        for column, cell in cells.items():
            fitting = [decimal for decimal, pattern in NUMBER_FORMATS.items() if pattern.fullmatch(cell)]
            if not fitting:
                raise TextFileError(f"{column}: expected a number, got {cell!r}", line)
            if len(fitting) < len(decimals):
                decimals, evidence = fitting, f"{cell!r} in line {line}"
            elif len(fitting) == 1 and fitting != decimals:
                raise TextFileError(f"{column}: {cell!r} uses '.' or ',' differently from {evidence}", line)
    return decimals


def _value(line: int, column: str, cell: str, decimals: list[str]) -> float:
    readings = {
        float(
            f"{match['sign']}{re.sub('[^0-9]', '', match['whole'])}.{match['fraction'] or 0}{match['exponent'] or ''}"
        )
        for decimal in decimals
        if (match := NUMBER_FORMATS[decimal].fullmatch(cell))
    }
    if len(readings) > 1:
        options = f"{max(readings):g} or {min(readings):g}"
        raise TextFileError(f"{column}: {cell!r} can mean {options}: save whole numbers without separators", line)
    value = readings.pop()
    if not 0 <= value < math.ldexp(1, 63):
        raise TextFileError(f"{column}: expected a count from 0 to 2^63, got {cell!r}", line)
    return value
