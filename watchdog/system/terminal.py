"""Keeps untrusted text from controlling a terminal or forging a log line, and output from failing in any locale."""

import argparse
import codecs
import io
import json
import re
import sys
import traceback
from collections.abc import Mapping
from typing import Any, NoReturn

_CONTROL_CHARACTER = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""C0, DEL and C1 controls, line separators, bidirectional controls, and the surrogates of undecodable bytes."""

_ENCODING_ERRORS = "elastic_escape"


def escape_controls(text: str) -> str:
    r"""Replace control characters with their JSON escapes, such as `\n` and `\u001b`.

    Backslashes are left alone, so escaping twice changes nothing, and a JSON or TOML string keeps its value.
    """
    return _CONTROL_CHARACTER.sub(lambda match: _escape(match[0]), text)


def escape_strings(value: Any) -> Any:
    """Return a JSON value with `escape_controls` applied to all of its strings."""
    if isinstance(value, Mapping):
        return {escape_strings(key): escape_strings(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [escape_strings(item) for item in value]
    return escape_controls(value) if isinstance(value, str) else value


def format_traceback(error: BaseException, max_message_chars: int | None = None) -> str:
    """Return the traceback with each exception's message escaped, and so on one line."""
    lines: list[str] = []
    for part in traceback.format_exception(error):
        text = part[:max_message_chars].removesuffix("\n")
        is_message = not text[:1].isspace()  # frames and the members of exception groups are indented
        lines += [text] if is_message else text.split("\n")
    return "\n".join(map(escape_controls, lines))


def print_error(message: str) -> None:
    """Write one line to standard error."""
    print(escape_controls(message), file=sys.stderr, flush=True)


def escape_unencodable_output() -> None:
    """Make standard output and standard error escape the characters that the locale's encoding lacks."""
    codecs.register_error(_ENCODING_ERRORS, _escape_unencodable)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=_ENCODING_ERRORS)


def _escape_unencodable(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    return "".join(map(_escape, error.object[error.start : error.end])), error.end


def _escape(character: str) -> str:
    r"""Unlike Python's `\xeb`, these escapes are valid in TOML and, below U+10000, in JSON."""
    code = ord(character)
    if code < 0x20:
        return json.dumps(character)[1:-1]
    return f"\\u{code:04x}" if code <= 0xFFFF else f"\\U{code:08x}"


class EscapingArgumentParser(argparse.ArgumentParser):
    """Escapes the arguments that error messages quote. Subparsers inherit the class."""

    def error(self, message: str) -> NoReturn:
        super().error(escape_controls(message))
