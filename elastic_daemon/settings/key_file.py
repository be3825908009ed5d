"""Parses key files. A heading or a rule must not become a key, because anyone could guess it.

Any printable ASCII can be a key, so a line is rejected only if it is evidently something else, and otherwise causes at
most a warning. Messages have the line's number and never its text.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from elastic_daemon.errors import ConfigError
from watchdog.system.text_files import read_text

MAX_REPORTED_LINES = 3

_WORDS = r"[a-z]+(?:[_-][a-z]+)*"
_KEY_NAME = r"(?:[a-z]+[_-])*(?:(?:api|admin)[_-]?)?(?:key|token|secret|password)s?[_-]?\d*"
_API_KEY_NAME = r"(?:[a-z]+[_-])*(?:api|admin)[_-]?keys?"

_BASE64 = re.compile(r"(?:[A-Za-z0-9+/]{4}){4,}(?:[A-Za-z0-9+/]{2}(?:==)?|[A-Za-z0-9+/]{3}=?)?")
"""Random keys of this form may begin with `//` and end with `=`."""

_RULE = re.compile(r"[\W_]+")
_MAX_RULE_SYMBOLS = 4
"""A line with more distinct symbols than this may be a password."""

_KEYS_HEADING = re.compile(rf"{_API_KEY_NAME}|(?:[a-z]+[_-])*(?:keys|tokens|secrets|passwords)", re.IGNORECASE)
_POSSIBLE_HEADING = re.compile(r"(?i:keys?|tokens?|name|value)|[A-Z][a-z]{1,15}|[A-Z]{2,12}")

_ASSIGNMENT = "is an assignment; keep only the key"
_COMMENT = "is a comment or markup; begin comments with #"

_ERRORS = (
    (re.compile(r"\S+\s+#.*"), "has a comment after the key; move the comment to its own line"),
    (re.compile(r".*[^!-~].*"), "has spaces or other characters than printable ASCII; begin comments with #"),
    (re.compile(r"(```|~~~)\w*|```.*```"), "is a Markdown code fence; remove it"),
    (re.compile(r"//.*|/\*.*\*/|<!--.*-->"), _COMMENT),
    (re.compile(rf"\[+{_WORDS}\]+|</?{_WORDS}>|([-=*_])\1+{_WORDS}:?\1\1+|{_WORDS}:", re.IGNORECASE), _COMMENT),
    (re.compile(rf"\$?{_KEY_NAME}=(?!=*$).*|[\"']?{_API_KEY_NAME}[\"']?[=:].*", re.IGNORECASE), _ASSIGNMENT),
    (re.compile(r"[A-Z][A-Z0-9]*(_[A-Z0-9]+)+=(?!=*$).*"), _ASSIGNMENT),
    (re.compile(r"\$\{\w+\}|\$[A-Z]+(_[A-Z0-9]+)+"), "is a variable, which is not expanded; write the key itself"),
)

_WARNINGS = (
    (_RULE, "has no letters or digits"),
    (re.compile(r"[A-Za-z_][\w-]*=(?!=*$).*"), "looks like an assignment"),
    (re.compile(r"(;|--|//|/\*).*|`.*`|<.*>|\[.*\]|\*\*.*\*\*|\|.*\|"), "looks like a comment or markup"),
    (re.compile(r".*[,;].*"), "looks like a list, but a line holds one key"),
    (re.compile(r".+#.*"), "may end with a comment"),
)


@dataclass(frozen=True)
class KeyFile:
    """The keys, and the messages about the file, by line number (from 1)."""

    keys: dict[int, str]
    errors: dict[int, str]
    warnings: dict[int, str]


def read_key_file(path: Path, label: str) -> KeyFile:
    """Return a file with keys and without errors, or raise ConfigError. `label` is the flag that names it."""
    try:
        key_file = parse_key_file(read_text(path))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(f"{label}: {path} cannot be read: {reason}") from None
    if errors := [f"{path}:{line}: {error}" for line, error in key_file.errors.items()]:
        more = f" (and {len(errors) - MAX_REPORTED_LINES} more)" if len(errors) > MAX_REPORTED_LINES else ""
        raise ConfigError(f"{label}: {'. '.join(errors[:MAX_REPORTED_LINES])}{more}")
    if not key_file.keys:
        raise ConfigError(f"{label}: {path} contains no key")
    return key_file


def read_gateway_key(path: Path, label: str) -> str:
    """Raise ConfigError."""
    (key, *others) = (keys := read_key_file(path, label).keys).values()
    if others:
        raise ConfigError(f"{label}: {path}:{max(keys)}: only one gateway key may be given")
    return key


def parse_key_file(text: str) -> KeyFile:
    lines = {number: line.strip() for number, line in enumerate(text.split("\n"), 1)}
    keys = {number: line for number, line in lines.items() if line and not line.startswith("#")}
    errors, warnings = {}, {}
    for position, (number, line) in enumerate(keys.items()):
        starts_list = position == 0 and len(keys) > 1
        if error := next(_find_errors(line, lines.get(number + 1, ""), starts_list=starts_list), None):
            errors[number] = f"the line {error}"
        elif warning := next(_find_warnings(line, has_other_keys=len(keys) > 1), None):
            warnings[number] = f"the line {warning}; the whole line is accepted as a key"
    return KeyFile(keys, errors, warnings)


def _find_errors(line: str, next_line: str, *, starts_list: bool) -> Iterator[str]:
    if _is_rule(line):
        yield "is decoration; remove it, or begin it with #"
    is_underlined = re.fullmatch(r"-{2,}|={2,}|~{2,}", next_line) and _POSSIBLE_HEADING.fullmatch(line)
    if is_underlined or (starts_list and _KEYS_HEADING.fullmatch(line)):
        yield "is a heading; remove it, or begin it with #"
    if not (_BASE64.fullmatch(line) and not line.islower()):
        yield from (message for pattern, message in _ERRORS if pattern.fullmatch(line))


def _find_warnings(line: str, *, has_other_keys: bool) -> Iterator[str]:
    if _KEYS_HEADING.fullmatch(line) or (has_other_keys and _POSSIBLE_HEADING.fullmatch(line)):
        yield "looks like a heading"
    yield from (message for pattern, message in _WARNINGS if pattern.fullmatch(line))


def _is_rule(line: str) -> bool:
    return _RULE.fullmatch(line) is not None and len(set(line)) <= _MAX_RULE_SYMBOLS
