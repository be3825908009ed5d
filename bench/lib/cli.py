"""What the command lines of all benchmarks have in common."""

from __future__ import annotations

import argparse
import asyncio
import json
import signal
import sys
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

EXIT_STATUS_HELP = """exit status: 0 if nothing was wrong, 1 if anything was, 2 for a wrong argument.
Bars are for a machine with nothing else to do: where one is not met, that is printed."""

EXIT_INTERRUPTED = 130
"""Exit status of a program that was stopped before it had anything to say."""


def make_base_parser(module: str, description: str | None, epilog: str = EXIT_STATUS_HELP) -> argparse.ArgumentParser:
    """Of `python -m bench.MODULE`, with the option that all have."""
    parser = argparse.ArgumentParser(
        prog=f"python -m bench.{module}",
        description=description,
        epilog=epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--json", type=_writable_path, metavar="FILE", help="write all raw numbers to FILE")
    return parser


def positive_int(text: str) -> int:
    """The type of an option that counts."""
    if (number := int(text)) < 1:
        raise argparse.ArgumentTypeError(f"expected at least 1, got {number}")
    return number


def _writable_path(text: str) -> Path:
    """Checked now, not after the measurement."""
    path = Path(text)
    if not path.absolute().parent.is_dir():
        raise argparse.ArgumentTypeError(f"no such directory: {path.parent}")
    return path


def log_progress(text: str) -> None:
    """Progress, beside the report."""
    print(text, file=sys.stderr, flush=True)


def run_until_interrupted(work: Coroutine[Any, Any, None]) -> bool:
    """Do it. Returns whether it came to its end: Ctrl-C and SIGTERM stop it, whatever it has started first."""
    try:
        asyncio.run(_cancel_on_sigterm(work))
    except (KeyboardInterrupt, asyncio.CancelledError):
        log_progress("stopped before the end")
        return False
    return True


async def _cancel_on_sigterm(work: Coroutine[Any, Any, None]) -> None:
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    await work


def write_json(path: Path | None, body: Any) -> None:
    if path is not None:
        path.write_text(json.dumps(body, indent=2, default=str) + "\n", encoding="utf-8")
