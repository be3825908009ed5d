"""Text files that people write: read as editors, shells and Windows save them.

The daemon reads its users' files with this too (settings, keys, chat templates).
"""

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
"""What word processors and web pages put in the place of other characters, and what is meant."""


class TextFileError(ValueError):
    """The bytes of a file are no text, or no TOML. The message names the cause, not the file.

    `line` is where, if it is known.
    """

    def __init__(self, reason: str, line: int | None = None) -> None:
        super().__init__(reason)
        self.line = line


def expand_user_path(text: str) -> Path:
    """A path as people type it: shells leave `~` alone in `--flag=~/file`, and nothing expands it in files."""
    try:
        return Path(text).expanduser()
    except RuntimeError:  # there is no such home
        return Path(text)


def read_text(path: Path) -> str:
    """The text of a file, with line feeds between its lines.

    Raises:
        OSError: the file cannot be read.
        TextError: the encoding is not known.
    """
    return decode_text(path.read_bytes())


def decode_text(content: bytes) -> str:
    """Text in UTF-8, or in UTF-16 or UTF-32, which a byte order mark or the zeros of its first characters show."""
    encoding = json.detect_encoding(content)  # the marks and zeros of JSON are those of any text that begins in ASCII
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        found = f"byte 0x{content[error.start]:02x} in line {line}"
        raise TextFileError(f"not UTF-8 ({found}): save the file as UTF-8", line) from error
    if content and not text:
        raise TextFileError("not UTF-8, nor any text: there is only a byte order mark")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Raises TextError: its message names what a word processor or another format has left there."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        where = re.search(r"\(at line (\d+), column (\d+)\)", str(error))
        lines = text.split("\n")
        number, column = (int(where[1]), int(where[2])) if where else (len(lines), 1)
        raise TextFileError(f"{error}{_syntax_hint(lines[number - 1], column)}", number) from error


def _syntax_hint(line: str, column: int) -> str:
    """What is probably wrong at `column`, from 1, of a line that is no TOML."""
    if line.startswith("```"):
        return ": a line that marks code in Markdown"
    found = line[column - 1 : column]
    if found in LOOKALIKES:
        return f": this is {unicodedata.name(found)}, where {LOOKALIKES[found]} is meant"
    if re.match(r"(true|false|yes|no|on|off)\b", line[column - 1 :], re.IGNORECASE):
        return ": write true or false, in small letters"
    if found == ":":
        return ": TOML has `name = value`"
    return ": text needs quotes" if re.match(r"[\w./~-]*[A-Za-z]", line[column - 1 :]) else ""
