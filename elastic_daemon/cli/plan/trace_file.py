"""Reads a load trace: CSV as Grafana, a script or a spreadsheet in any locale saves it, or Prometheus's JSON."""

import csv
import io
import math
import re
from itertools import pairwise
from pathlib import Path
from typing import Final

from elastic_daemon.cli.plan.trace_prometheus import parse_range_query
from elastic_daemon.cli.plan.trace_series import OUTPUT, PROMPT, find_kind, normalize_name, to_load, to_minutes
from elastic_daemon.cli.plan.trace_times import ELAPSED_UNITS_S, parse_date, to_seconds
from elastic_daemon.errors import ConfigError
from watchdog.system.text_files import TextFileError, read_text

TIME: Final = "time"
TIME_NAMES: Final = (*ELAPSED_UNITS_S, TIME, "timestamp", "datetime", "date")
REQUIRED_COLUMNS: Final = (TIME, PROMPT, OUTPUT)
DELIMITERS: Final = ",;\t|"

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
        text = read_text(path, errors="surrogateescape").replace(CODE_PAGE_NO_BREAK_SPACE, " ")
        return parse_range_query(text) if re.match(r'\s*(\{\s*"|\[\s*[{\]])', text) else parse_trace(text)
    except OSError as error:
        raise ConfigError(f"--trace {path}: {error.strerror}") from error
    except TextFileError as error:
        raise ConfigError(f"--trace {path}: {f'line {error.line}: ' if error.line else ''}{error}") from error


def parse_trace(text: str) -> list[float]:
    """Return the work of each minute. Raises TextFileError."""
    names, rows = _read_rows(text)
    is_number = any(pattern.fullmatch(rows[0][1][TIME]) for pattern in NUMBER_FORMATS.values())
    times = None if is_number else [(line, cells.pop(TIME)) for line, cells in rows]
    decimals = _decimal_separators(rows)
    values = [{column: _value(line, column, cell, decimals) for column, cell in cells.items()} for line, cells in rows]
    if times is not None:
        seconds = [parse_date(line, cell) for line, cell in times]
    else:
        seconds = to_seconds(rows[0][0], names[TIME], [row[TIME] for row in values])
    step_s = _find_step([line for line, _ in rows], seconds)
    try:
        prompt, output = (to_load(names[kind], [row[kind] for row in values]) for kind in (PROMPT, OUTPUT))
        return to_minutes(prompt, output, step_s)
    except ValueError as error:
        raise TextFileError(str(error), rows[0][0]) from error


def _find_step(lines: list[int], seconds: list[float]) -> float:
    steps = [round(after - before, 3) for before, after in pairwise(seconds)]
    for line, step in zip(lines[1:], steps, strict=True):
        if step <= 0 or step != steps[0]:
            advice = "list each time once, oldest first, at a regular step, and in UTC across a change of the clocks"
            raise TextFileError(f"this row is {step:g} s after the previous one: {advice}", line)
    return steps[0] if steps else 60.0


def _read_rows(text: str) -> tuple[dict[str, str], list[Row]]:
    """Return the names that the header has for the columns, and the rows."""
    lines = io.StringIO(text).readlines()
    header_line, delimiter, header = _find_header(lines)
    named = max(index for index, name in enumerate(header) if name) + 1
    positions = {column: index for index, name in enumerate(header) if (column := _find_column(name, header))}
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
    return {column: header[index] for column, index in positions.items()}, rows


def _find_column(name: str, header: list[str]) -> str | None:
    if name == "requests":  # unused, but its numbers show how the file writes them
        return name
    return TIME if name == next((one for one in TIME_NAMES if one in header), None) else find_kind(name)


def _find_header(lines: list[str]) -> tuple[int, str, list[str]]:
    """Return the header's line, delimiter and column names. Titles, comments or `sep=;` may precede it."""
    closest, closest_line = set[str](), 1
    for line, text in enumerate(lines, 1):
        for delimiter in DELIMITERS:
            cells = next(csv.reader([text[: csv.field_size_limit()]], delimiter=delimiter, skipinitialspace=True))
            names = list(map(normalize_name, cells))
            columns = [_find_column(name, names) for name in names]
            found = set(REQUIRED_COLUMNS).intersection(filter(None, columns))
            if len(found) == len(REQUIRED_COLUMNS):
                if repeated := [column for column in REQUIRED_COLUMNS if columns.count(column) > 1]:
                    raise TextFileError(f"several columns hold {repeated[0]}: export one, such as their sum()", line)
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
                raise TextFileError(f"{column}: expected a plain number, got {cell!r}", line)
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
