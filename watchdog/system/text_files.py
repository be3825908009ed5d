"""Reading of user-written text files (settings, keys, chat templates) in any common encoding and line ending."""

from __future__ import annotations

import json
import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any

LOOKALIKES = {
    **dict.fromkeys("“”„«»", 'a plain "'),
    **dict.fromkeys("‘’‚`", "a plain '"),
    **dict.fromkeys("\N{NO-BREAK SPACE}\N{NARROW NO-BREAK SPACE}", "a plain space"),
    **dict.fromkeys("\N{ZERO WIDTH SPACE}\N{ZERO WIDTH NO-BREAK SPACE}", "nothing"),
}
"""Characters that word processors and web pages substitute, and what the user meant."""


class TextFileError(ValueError):
    """A file is not valid text or TOML. The message gives the cause but not the path; `line` is set if known."""

    def __init__(self, reason: str, line: int | None = None) -> None:
        super().__init__(reason)
        self.line = line


def expand_user_path(text: str) -> Path:
    """Expand `~`, which shells leave unexpanded in `--flag=~/file` and which also occurs in settings files."""
    try:
        return Path(text).expanduser()
    except RuntimeError:  # unknown user or home directory
        return Path(text)


def read_text(path: Path) -> str:
    """Return a file's text with LF line endings. Raise OSError if it is unreadable, or TextFileError if not text."""
    return decode_text(path.read_bytes())


def decode_text(content: bytes) -> str:
    """Decode UTF-8, UTF-16 or UTF-32, detected from the byte order mark or from zero bytes at the start."""
    encoding = json.detect_encoding(content)  # works for any text that starts with ASCII
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        position = f"byte 0x{content[error.start]:02x} in line {line}"
        raise TextFileError(f"not UTF-8 ({position}): save the file as UTF-8", line) from error
    if content and not text:
        raise TextFileError("not UTF-8 text: the file contains only a byte order mark")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML. Raise TextFileError with a hint at the likely mistake."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        position = re.search(r"\(at line (\d+), column (\d+)\)", str(error))
        lines = text.split("\n")
        number, column = (int(position[1]), int(position[2])) if position else (len(lines), 1)
        raise TextFileError(f"{error}{_syntax_hint(lines[number - 1], column)}", number) from error


def _syntax_hint(line: str, column: int) -> str:
    """Describe the likely mistake at the 1-based `column` of an invalid line."""
    if line.startswith("```"):
        return ": remove the Markdown code fence"
    char = line[column - 1 : column]
    if char in LOOKALIKES:
        return f": replace this {unicodedata.name(char)} with {LOOKALIKES[char]}"
    if re.match(r"(true|false|yes|no|on|off)\b", line[column - 1 :], re.IGNORECASE):
        return ": write true or false, in lowercase"
    if char == ":":
        return ": TOML uses `name = value`"
    return ": strings need quotes" if re.match(r"[\w./~-]*[A-Za-z]", line[column - 1 :]) else ""
