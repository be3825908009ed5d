"""The signal table: `signals.toml`, which documents its own format, merged with a site's overrides.

Signals have names such as `xid:79`, `recovery_action:1` and, for section [signal], `gpu_lost`.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import date
from enum import StrEnum
from pathlib import Path
from typing import Any, NoReturn

from watchdog.errors import SignalTableError
from watchdog.system.text_files import TextFileError, parse_toml, read_text

DEFAULT_TABLE_PATH = Path(__file__).with_name("signals.toml")
TABLE_VERSION = 1


class SignalClass(StrEnum):
    EXCLUDE = "exclude"
    DRAIN = "drain"
    RESTART_RANK = "restart-rank"
    SUSPECT = "suspect"
    COMPANIONS = "companions"
    RE_READ = "re-read"
    WITNESS = "witness"
    IGNORE = "ignore"


STANDALONE_CLASSES = ("exclude", "drain", "restart-rank", "suspect", "ignore")


@dataclass(frozen=True)
class SignalRule:
    """One entry of the table."""

    signal: str
    cls: SignalClass
    name: str
    source: str
    date: date
    hold_s: float = 0.0
    patience_s: float = 0.0
    count: int = 2
    day_count: int = 0
    window_s: float = 60.0
    threshold: float | None = None
    per_s: float = 60.0
    companions: tuple[str, ...] = ()
    alone: SignalClass = SignalClass.SUSPECT
    covers: tuple[str, ...] = ()
    counted: SignalClass | None = None


NUMBERED_SECTIONS = ("xid", "recovery_action")  # their keys are numbers or `other`

_NUMERIC_MINIMUMS = {
    "hold_s": 0.0,
    "patience_s": 0.0,
    "count": 1,
    "day_count": 0,
    "window_s": 0.0,
    "threshold": 0.0,
    "per_s": 1.0,
}
_INT_FIELDS = ("count", "day_count")
_STRING_FIELDS = ("name", "source")
_CLASS_FIELDS = {"class": "cls", "alone": "alone", "counted": "counted"}  # to attributes of SignalRule
_FIELDS = {"date", "companions", "covers", *_CLASS_FIELDS, *_STRING_FIELDS, *_NUMERIC_MINIMUMS}
_NON_INHERITED_FIELDS = ("name", "covers", "threshold", "per_s")  # covered entries count different things
_COUNTED_CLASSES = (SignalClass.DRAIN, SignalClass.RESTART_RANK, SignalClass.COMPANIONS)


@dataclass(frozen=True)
class SignalTable:
    rules: Mapping[str, SignalRule]
    warnings: tuple[str, ...] = ()  # overrides that have no effect, as `FILE:LINE: reason`

    def rule(self, signal: str) -> SignalRule:
        """Return a signal's rule, which is `other` for an unlisted number. Raise KeyError for an unknown name."""
        if rule := self.rules.get(signal):
            return rule
        prefix, _, _ = signal.partition(":")
        return replace(self.rules[f"{prefix}:other"], signal=signal)

    def threshold(self, signal: str) -> float:
        value = self.rule(signal).threshold
        assert value is not None, f"{signal} has no threshold"
        return value


def load_signal_table(overrides: Path | None = None) -> SignalTable:
    """Load the bundled table and apply the overrides. Raise SignalTableError as `FILE:LINE: reason`."""
    parser = _TableParser()
    table = parser.load(DEFAULT_TABLE_PATH)
    return table if overrides is None else parser.load(overrides)


def _signal_name(section: str, key: str) -> str:
    return f"{section}:{key}" if section in NUMBERED_SECTIONS else key


def _normalize_name(name: str) -> str:
    return name.lower().replace("-", "_")


def _normalize_value(field: str, value: Any) -> Any:
    """Accept quoted numbers and dates, and class names in any case."""
    if field == "companions" and isinstance(value, list):
        return [int(xid) if isinstance(xid, str) and xid.isascii() and xid.isdigit() else xid for xid in value]
    if not isinstance(value, str):
        return value
    try:
        if field == "date":
            return date.fromisoformat(value)
        if field in _NUMERIC_MINIMUMS:
            return int(value) if field in _INT_FIELDS else float(value)
    except ValueError:
        return value
    return value.lower().replace("_", "-") if field in _CLASS_FIELDS else value


def _find_field_error(field: str, value: Any) -> str | None:
    if field not in _FIELDS:
        return f"unknown field {field!r}; expected one of {', '.join(sorted(_FIELDS))}"
    if field == "class" and value not in list(SignalClass):
        return f"unknown class {value!r}; expected one of {', '.join(SignalClass)}"
    if field in ("alone", "counted") and value not in STANDALONE_CLASSES:
        return f"`{field}` cannot be {value!r}; expected one of {', '.join(STANDALONE_CLASSES)}"
    if field in _STRING_FIELDS and not (isinstance(value, str) and value):
        return f"{field} must be a non-empty string"
    if field == "date" and not isinstance(value, date):
        return "date must be YYYY-MM-DD"
    if field == "companions" and not (isinstance(value, list) and value and all(type(xid) is int for xid in value)):
        return "companions must be a list of Xids"
    if field == "covers" and not isinstance(value, list):
        return "covers must be a list of entries of this section"
    if field in _NUMERIC_MINIMUMS:
        types, kind = ((int,), "an integer") if field in _INT_FIELDS else ((int, float), "a number")
        if type(value) not in types or not _NUMERIC_MINIMUMS[field] <= value < 1e9:
            return f"{field} must be {kind} of at least {_NUMERIC_MINIMUMS[field]:g}, not {value!r}"
    return None


class _TableParser:
    """Validates table files and merges each into the rules of those loaded before."""

    def __init__(self) -> None:
        self._rules: dict[str, SignalRule] = {}
        self._source_dates: dict[str, date] = {}

    def load(self, path: Path) -> SignalTable:
        try:
            text = read_text(path)
            content = parse_toml(text)
        except OSError as error:
            raise SignalTableError(f"{path}: {error.strerror}") from error
        except TextFileError as error:
            raise SignalTableError(f"{path}:{error.line or 1}: {error}") from error
        self._path, self._lines = path, text.split("\n")
        self._modified = date.fromtimestamp(path.stat().st_mtime)
        return self._parse(self._normalize_keys((), content))

    def _parse(self, content: dict[str, Any]) -> SignalTable:
        is_override = bool(self._rules)
        if (version := content.pop("version", None)) is None:
            self._fail((), f"add the line `version = {TABLE_VERSION}` at the top of the file, above all sections")
        if isinstance(version, bool) or version not in (TABLE_VERSION, str(TABLE_VERSION)):
            self._fail((), f"version = {TABLE_VERSION} expected, not {version!r}", key="version")
        for section, entries in content.items():
            if section not in ("sources", "signal", *NUMBERED_SECTIONS):
                self._fail((section,), "unknown section; expected sources, xid, recovery_action or signal")
            if not isinstance(entries, dict):
                self._fail((), "must be a table", key=section)
        for name, source in self._section_entries(content, "sources").items():
            if not isinstance(source.get("date"), date):
                self._fail(("sources", name), "a source needs a `date = YYYY-MM-DD`")
            self._source_dates[name] = source["date"]
        warnings = []
        for section in (*NUMBERED_SECTIONS, "signal"):
            entries = self._section_entries(content, section)
            for key, fields in entries.items():
                self._validate_key(section, key, is_override)
                self._apply_entry(section, key, fields)
            self._propagate_to_covered(section, entries)
            for key, fields in entries.items():
                if "count" in fields and (cls := self._rules[_signal_name(section, key)].cls) not in _COUNTED_CLASSES:
                    reason = f'class `{cls}` ignores `count`; to enforce it, add class = "drain"'
                    warnings.append(self._format_error((section, key), reason, "count"))
        return SignalTable(dict(self._rules), tuple(warnings))

    def _propagate_to_covered(self, section: str, entries: Mapping[str, Mapping[str, Any]]) -> None:
        """Apply each entry that sets a class to the entries that it covers, unless they set their own."""
        for key, fields in entries.items():
            inherited = {field: value for field, value in fields.items() if field not in _NON_INHERITED_FIELDS}
            for covered in self._rules[_signal_name(section, key)].covers:
                if _signal_name(section, covered) not in self._rules:
                    self._fail((section, key), f"it covers {covered}, which has no entry", "covers")
                if "class" in fields and "class" not in (own_fields := entries.get(covered, {})):
                    self._apply_entry(section, covered, {**inherited, **own_fields})

    def _normalize_keys(self, location: tuple[str, ...], table: Mapping[str, Any]) -> dict[str, Any]:
        normalized: dict[str, Any] = {}
        for name, value in table.items():
            if (key := _normalize_name(name)) in normalized:
                self._fail(location, f"{name} is given twice", key=name)
            normalized[key] = value
        return normalized

    def _section_entries(self, content: Mapping[str, Any], section: str) -> dict[str, dict[str, Any]]:
        entries = {}
        table = content.get(section, {})
        for key, fields in (table if section == "sources" else self._normalize_keys((section,), table)).items():
            if not isinstance(fields, dict):
                self._fail((section, key), 'must be a table such as { class = "suspect" }')
            normalized = self._normalize_keys((section, key), fields)
            entries[key] = {field: _normalize_value(field, value) for field, value in normalized.items()}
        return entries

    def _validate_key(self, section: str, key: str, is_override: bool) -> None:
        if section in NUMBERED_SECTIONS:
            if key != "other" and not (key.isascii() and key.isdigit() and str(int(key)) == key):
                self._fail((section, key), "a number or `other` expected")
        elif is_override and key not in self._rules:
            names = ", ".join(sorted(name for name in self._rules if ":" not in name))
            self._fail((section, key), f"no such signal; expected one of {names}")

    def _apply_entry(self, section: str, key: str, fields: Mapping[str, Any]) -> None:
        location, signal = (section, key), _signal_name(section, key)
        old = self._rules.get(signal)
        for field, value in fields.items():
            if reason := _find_field_error(field, value):
                self._fail(location, reason, field)
        changes: dict[str, Any] = {name: fields[name] for name in (*_NUMERIC_MINIMUMS, "name") if name in fields}
        changes |= {attribute: SignalClass(fields[name]) for name, attribute in _CLASS_FIELDS.items() if name in fields}
        if old is not None and old.counted is not None and fields.keys() & {"count", "window_s"}:
            changes.setdefault("cls", old.counted)
        if "companions" in fields:
            changes["companions"] = tuple(f"xid:{number}" for number in fields["companions"])
        if "covers" in fields:
            changes["covers"] = tuple(_normalize_name(str(covered)) for covered in fields["covers"])
        source = changes["source"] = fields.get("source", self._path.name)
        if "source" in fields and source not in self._source_dates:
            names = ", ".join(sorted(self._source_dates))
            self._fail(location, f"unknown source {source!r}; [sources] has {names}", "source")
        changes["date"] = fields.get("date", self._source_dates.get(source, self._modified))
        if old is None and "class" not in fields:
            self._fail(location, "a new entry needs a `class`")
        rule = SignalRule(signal, **{"name": signal, **changes}) if old is None else replace(old, **changes)
        if rule.cls is SignalClass.COMPANIONS and not rule.companions:
            self._fail(location, "class `companions` needs `companions = [XID, ...]`")
        if rule.cls is SignalClass.RE_READ and section == "recovery_action":
            self._fail(location, "a recovery action cannot have class `re-read`")
        self._rules[signal] = rule

    def _fail(self, location: tuple[str, ...], reason: str, key: str | None = None) -> NoReturn:
        raise SignalTableError(self._format_error(location, reason, key))

    def _format_error(self, location: tuple[str, ...], reason: str, key: str | None) -> str:
        line = self._find_line((*location, key) if key else location)
        entry = f"[{location[0]}] {location[1]}: " if len(location) == 2 else f"[{location[0]}]: " if location else ""
        return f"{self._path}:{line}: {entry}{reason}"

    def _find_line(self, path: tuple[str, ...]) -> int:
        """Return the number of the line that matches the longest prefix of a key path, or 1 if none matches."""
        best_line, best_depth = 1, 0
        section: tuple[str, ...] = ()
        for number, line in enumerate(self._lines, 1):
            if header := re.match(r"\s*\[([^\]]+)\]", line):
                line_path = section = tuple(part.strip().strip("\"'") for part in header[1].split("."))
            elif key := re.match(r"\s*([\w\"'.-]+)\s*=", line):
                line_path = (*section, *(part.strip("\"'") for part in key[1].split(".")))
            else:
                continue
            matches = [_normalize_name(a) == _normalize_name(b) for a, b in zip(path, line_path, strict=False)]
            if (depth := [*matches, False].index(False)) > best_depth:
                best_line, best_depth = number, depth
        return best_line
