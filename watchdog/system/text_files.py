"""Reading of user-written text files (settings, keys, chat templates) in any common encoding and line ending."""

import io
import json
import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any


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


def read_text(path: Path, errors: str = "strict") -> str:
    """Return a UTF-8, UTF-16 or UTF-32 file's text, with LF line endings and no byte order mark.

    `errors` is as for `open`. Raise OSError if the file is unreadable, or TextFileError if it has another encoding.
    """
    content = path.read_bytes()
    try:
        return io.TextIOWrapper(io.BytesIO(content), json.detect_encoding(content), errors).read()
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        position = f"byte 0x{error.object[error.start]:02x} in line {line}"
        raise TextFileError(f"not UTF-8 ({position}): save the file as UTF-8", line) from error


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML, or raise TextFileError. Its message quotes no value, which may be a secret."""
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        position = re.search(r"\(at line (\d+), column (\d+)\)", str(error))
        lines = text.split("\n")
        line, column = (int(position[1]), int(position[2])) if position else (len(lines), 1)
        # A no-break space or a typographic quote looks like the right character.
        char = lines[line - 1][column - 1 : column]
        found = "" if char.isascii() else f": found {unicodedata.name(char, ascii(char))}"
        raise TextFileError(f"{error}{found}", line) from error
