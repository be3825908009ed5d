"""Console output shared by the commands and the benchmarks."""

from rich.console import Console
from rich.text import Text

from watchdog.system.terminal import escape_controls

PIPE_WIDTH = 250
"""Output width when the output is not a terminal."""


def make_console(*, stderr: bool = False) -> Console:
    console = Console(stderr=stderr, highlight=False)
    if not console.is_terminal:
        console.width = PIPE_WIDTH
    return console


def escaped_text(text: str, style: str = "") -> Text:
    """Return one line that has neither markup nor control characters."""
    return Text(escape_controls(text), style)
