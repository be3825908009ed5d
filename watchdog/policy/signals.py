"""What each signal means: the table `signals.toml`, and a site's changes to it.

A signal has a name: `xid:79`, `recovery_action:1`, or one of section [signal] such as `gpu_lost`. `SignalTable.rule`
gives the rule of any name, also of Xids and recovery actions that no file lists.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from datetime import date
from enum import StrEnum
from pathlib import Path
from typing import Any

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


STANDALONE_CLASSES = (
    SignalClass.EXCLUDE,
    SignalClass.DRAIN,
    SignalClass.RESTART_RANK,
    SignalClass.SUSPECT,
    SignalClass.IGNORE,
)


@dataclass(frozen=True)
class SignalRule:
    """What one signal means. Durations in seconds; `threshold` in the unit of its reading."""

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
    """Keys of its section whose entries follow when a site gives this one a class."""
    counted: SignalClass | None = None
    """The class that it takes when a site says how to count it, and names no class."""


NUMBERED_SECTIONS = {"xid": "xid", "recovery_action": "recovery_action"}
"""Section -> prefix of the signals in it, whose keys are numbers (or `other`)."""

_NUMERIC_MINIMUMS = {
    "hold_s": 0.0,
    "patience_s": 0.0,
    "count": 1,
    "day_count": 0,
    "window_s": 0.0,
    "threshold": 0.0,
    "per_s": 1.0,
}
"""Numeric field -> least value."""
_INT_FIELDS = ("count", "day_count")
_STRING_FIELDS = ("name", "source")
_FIELDS = {"class", "date", "companions", "alone", "covers", "counted", *_STRING_FIELDS, *_NUMERIC_MINIMUMS}
_NON_INHERITED_FIELDS = ("name", "covers", "threshold", "per_s")
"""Not handed on to the entries that one covers: each counts things of its own."""
_COUNTED_CLASSES = (SignalClass.DRAIN, SignalClass.RESTART_RANK, SignalClass.COMPANIONS)
"""Classes that go by `count`."""
_COUNT_FIELDS = frozenset({"count", "window_s"})


@dataclass(frozen=True)
class SignalTable:
    """All rules, by signal. `idle`: what a site's file says to no effect, each as `FILE:LINE: reason`."""

    rules: Mapping[str, SignalRule]
    warnings: tuple[str, ...] = ()

    def rule(self, signal: str) -> SignalRule:
        """The rule of a signal; a number that is not listed has the rule `other` of its section.

        Raises KeyError for a name that is no signal.
        """
        if rule := self.rules.get(signal):
            return rule
        prefix, _, _ = signal.partition(":")
        return replace(self.rules[f"{prefix}:other"], signal=signal)

    def threshold(self, signal: str) -> float:
        value = self.rule(signal).threshold
        assert value is not None, f"{signal} has no threshold"
        return value


def load_signal_table(overrides: Path | None = None) -> SignalTable:
    """The bundled table, overlaid by a site's.

    Raises SignalsError: `FILE:LINE: reason`.
    """
    table, sources = _load_file(DEFAULT_TABLE_PATH, {}, {})
    if overrides is not None:
        table, _ = _load_file(overrides, table.rules, sources)
    return table


def _load_file(
    path: Path, rules: Mapping[str, SignalRule], sources: Mapping[str, date]
) -> tuple[SignalTable, dict[str, date]]:
    try:
        text = read_text(path)
        content = parse_toml(text)
    except OSError as error:
        raise SignalTableError(f"{path}: {error.strerror}") from error
    except TextFileError as error:
        raise SignalTableError(f"{path}:{error.line or 1}: {error}") from error
    return _TableParser(path, text).parse(content, rules, sources)


def _signal_name(section: str, key: str) -> str:
    """Of the signal that has this entry."""
    return f"{NUMBERED_SECTIONS[section]}:{key}" if section in NUMBERED_SECTIONS else key


def _normalize_name(name: str) -> str:
    """Names count in capitals and with dashes too."""
    return name.lower().replace("-", "_")


def _normalize_value(field: str, value: Any) -> Any:
    """A value that was put into quotes, or written in capitals, as what it says."""
    if field == "companions" and isinstance(value, list):
        return [int(one) if isinstance(one, str) and one.isascii() and one.isdigit() else one for one in value]
    if not isinstance(value, str):
        return value
    try:
        if field == "date":
            return date.fromisoformat(value)
        if field in _NUMERIC_MINIMUMS:
            return int(value) if field in _INT_FIELDS else float(value)
    except ValueError:
        return value
    return value.lower().replace("_", "-") if field in ("class", "alone", "counted") else value


class _TableParser:
    """Checks one file; knows where in it an entry stands."""

    def __init__(self, path: Path, text: str) -> None:
        self._path = path
        self._lines = text.splitlines()
        self._modified = date.fromtimestamp(path.stat().st_mtime)

    def parse(
        self, content: Mapping[str, Any], rules: Mapping[str, SignalRule], sources: Mapping[str, date]
    ) -> tuple[SignalTable, dict[str, date]]:
        known = dict(rules)
        content = self._normalize_keys((), content)
        if content.get("version") not in (TABLE_VERSION, str(TABLE_VERSION)):
            self._fail((), f"version = {TABLE_VERSION} expected, not {content.get('version')!r}", key="version")
        dates = dict(sources)
        for section, entries in content.items():
            if section == "version":
                continue
            if section not in ("sources", "signal", *NUMBERED_SECTIONS):
                self._fail((section,), "unknown section; there are sources, xid, recovery_action and signal")
            if not isinstance(entries, dict):
                self._fail((), "must be a table", key=section)
        for name, source in self._section_entries(content, "sources"):
            if not isinstance(source.get("date"), date):
                self._fail(("sources", name), "a source needs a `date = YYYY-MM-DD`")
            dates[name] = source["date"]
        idle = []
        for section in (*NUMBERED_SECTIONS, "signal"):
            given = dict(self._section_entries(content, section))
            for key, fields in given.items():
                signal = self._resolve_signal(section, key, known, bool(rules))
                known[signal] = self._build_rule(section, key, signal, fields, known.get(signal), dates)
            self._propagate_to_covered(section, given, known, dates)
            for key, fields in given.items():
                if "count" in fields and (cls := known[_signal_name(section, key)].cls) not in _COUNTED_CLASSES:
                    reason = f'class `{cls}` does not go by `count`; to act on it, add class = "drain"'
                    idle.append(self._format_error((section, key), reason, "count"))
        return SignalTable(known, tuple(idle)), dates

    def _propagate_to_covered(
        self,
        section: str,
        given: Mapping[str, Mapping[str, Any]],
        known: dict[str, SignalRule],
        dates: Mapping[str, date],
    ) -> None:
        """Entries that are given a class change those that they cover, unless these are given one too."""
        for key, fields in given.items():
            handed = {field: value for field, value in fields.items() if field not in _NON_INHERITED_FIELDS}
            for covered in known[_signal_name(section, key)].covers:
                signal, own = _signal_name(section, covered), given.get(covered, {})
                if signal not in known:
                    self._fail((section, key), f"it covers {covered}, which has no entry", "covers")
                if "class" in fields and "class" not in own:
                    known[signal] = self._build_rule(section, covered, signal, {**handed, **own}, known[signal], dates)

    def _normalize_keys(self, location: tuple[str, ...], table: Mapping[str, Any]) -> dict[str, Any]:
        """With plain names; each may be there once."""
        found: dict[str, Any] = {}
        for name, value in table.items():
            if (plain := _normalize_name(name)) in found:
                self._fail(location, f"{name} is given twice", key=name)
            found[plain] = value
        return found

    def _section_entries(self, content: Mapping[str, Any], section: str) -> list[tuple[str, dict[str, Any]]]:
        found = []
        entries = content.get(section, {})
        for key, fields in (entries if section == "sources" else self._normalize_keys((section,), entries)).items():
            if not isinstance(fields, dict):
                self._fail((section, key), 'must be a table such as { class = "suspect" }')
            plain = self._normalize_keys((section, key), fields)
            found.append((key, {field: _normalize_value(field, value) for field, value in plain.items()}))
        return found

    def _resolve_signal(self, section: str, key: str, known: Mapping[str, SignalRule], is_override: bool) -> str:
        if section in NUMBERED_SECTIONS:
            if key != "other" and not (key.isascii() and key.isdigit() and str(int(key)) == key):
                self._fail((section, key), "a number or `other` expected")
            return _signal_name(section, key)
        if is_override and key not in known:
            near = ", ".join(sorted(name for name in known if ":" not in name))
            self._fail((section, key), f"no such signal; there are {near}")
        return key

    def _build_rule(
        self,
        section: str,
        key: str,
        signal: str,
        fields: Mapping[str, Any],
        old: SignalRule | None,
        dates: Mapping[str, date],
    ) -> SignalRule:
        where = (section, key)
        for field, value in fields.items():
            self._validate_field(where, field, value)
        changes: dict[str, Any] = {name: fields[name] for name in (*_NUMERIC_MINIMUMS, "name") if name in fields}
        if "class" in fields:
            changes["cls"] = SignalClass(fields["class"])
        elif old is not None and old.counted is not None and _COUNT_FIELDS & fields.keys():
            changes["cls"] = old.counted
        if "counted" in fields:
            changes["counted"] = SignalClass(fields["counted"])
        if "alone" in fields:
            changes["alone"] = SignalClass(fields["alone"])
        if "companions" in fields:
            changes["companions"] = tuple(f"xid:{number}" for number in fields["companions"])
        if "covers" in fields:
            changes["covers"] = tuple(_normalize_name(str(one)) for one in fields["covers"])
        source = fields.get("source", self._path.name)
        if "source" in fields and source not in dates:
            self._fail(where, f"unknown source {source!r}; [sources] has {', '.join(sorted(dates))}", "source")
        changes["source"] = source
        changes["date"] = fields.get("date", dates.get(source, self._modified))
        if old is None:
            if "class" not in fields:
                self._fail(where, "a new entry needs a `class`")
            rule = SignalRule(signal, **{"name": signal, **changes})
        else:
            rule = replace(old, **changes)
        if rule.cls is SignalClass.COMPANIONS and not rule.companions:
            self._fail(where, "class `companions` needs `companions = [XID, ...]`")
        if rule.cls is SignalClass.RE_READ and section == "recovery_action":
            self._fail(where, "a recovery action cannot ask to be read again")
        return rule

    def _validate_field(self, location: tuple[str, str], field: str, value: Any) -> None:
        if field not in _FIELDS:
            self._fail(location, f"unknown field {field!r}; there are {', '.join(sorted(_FIELDS))}", field)
        if field == "class" and value not in list(SignalClass):
            self._fail(location, f"unknown class {value!r}; there are {', '.join(SignalClass)}", field)
        if field in ("alone", "counted") and value not in STANDALONE_CLASSES:
            self._fail(location, f"`{field}` cannot be {value!r}; it can be {', '.join(STANDALONE_CLASSES)}", field)
        if field in _STRING_FIELDS and not (isinstance(value, str) and value):
            self._fail(location, f"{field} must be a text", field)
        if field == "date" and not isinstance(value, date):
            self._fail(location, "date must be YYYY-MM-DD", field)
        if field == "companions" and not (
            isinstance(value, list)
            and value
            and all(isinstance(one, int) and not isinstance(one, bool) for one in value)
        ):
            self._fail(location, "companions must be a list of Xids", field)
        if field == "covers" and not isinstance(value, list):
            self._fail(location, "covers must be a list of entries of this section", field)
        if field in _NUMERIC_MINIMUMS:
            kind = int if field in _INT_FIELDS else (int, float)
            if isinstance(value, bool) or not isinstance(value, kind) or not _NUMERIC_MINIMUMS[field] <= value < 1e9:
                what = "a whole number" if field in _INT_FIELDS else "a number"
                self._fail(
                    location, f"{field} must be {what} of at least {_NUMERIC_MINIMUMS[field]:g}, not {value!r}", field
                )

    def _fail(self, location: tuple[str, ...], reason: str, key: str | None = None) -> Any:
        raise SignalTableError(self._format_error(location, reason, key))

    def _format_error(self, location: tuple[str, ...], reason: str, key: str | None) -> str:
        line = self._find_line((*location, key) if key else location)
        entry = f"[{location[0]}] {location[1]}: " if len(location) == 2 else f"[{location[0]}]: " if location else ""
        return f"{self._path}:{line}: {entry}{reason}"

    def _find_line(self, path: tuple[str | None, ...]) -> int:
        """The line of the longest leading part of a dotted path that can be found; 1 when there is none."""
        best, depth = 1, 0
        section: tuple[str, ...] = ()
        for number, line in enumerate(self._lines, 1):
            if header := re.match(r"\s*\[([^\]]+)\]", line):
                section = tuple(part.strip().strip("\"'") for part in header[1].split("."))
                here = section
            elif key := re.match(r"\s*([\w\"'.-]+)\s*=", line):
                here = (*section, *(part.strip("\"'") for part in key[1].split(".")))
            else:
                continue
            common = 0
            for ours, theirs in zip(path, here, strict=False):
                if _normalize_name(ours or "") != _normalize_name(theirs):
                    break
                common += 1
            if common > depth:
                best, depth = number, common
        return best
