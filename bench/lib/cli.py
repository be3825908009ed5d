"""Command-line helpers that all benchmarks share."""

import argparse
import asyncio
import json
import random
import shlex
import signal
import sys
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

EXIT_STATUS_HELP = """exit status: 0 on success, 1 if the benchmark failed, 2 for an invalid argument.
Targets assume an otherwise idle machine. The report marks every missed target."""

EXIT_INTERRUPTED = 130


def make_base_parser(module: str, description: str | None, epilog: str = EXIT_STATUS_HELP) -> argparse.ArgumentParser:
    """Return the parser of `python -m bench.MODULE`, with the --json flag."""
    parser = argparse.ArgumentParser(
        prog=f"python -m bench.{module}",
        description=description,
        epilog=epilog,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_json(parser)
    return parser


def add_json(parser: argparse.ArgumentParser, default: str | None = None) -> None:
    parser.add_argument(
        "--json", type=_writable_path, default=default, metavar="FILE", help="write raw results to FILE"
    )


def add_count(parser: argparse.ArgumentParser, flag: str, default: int, text: str, metavar: str = "N") -> None:
    """Add a flag that takes a positive integer."""
    parser.add_argument(flag, type=positive_int, default=default, metavar=metavar, help=f"{text} (default: {default})")


def add_float(parser: argparse.ArgumentParser, flag: str, default: float, text: str, metavar: str = "S") -> None:
    parser.add_argument(flag, type=float, default=default, metavar=metavar, help=f"{text} (default: {default:g})")


def add_serve_args(parser: argparse.ArgumentParser, text: str = "extra flags for `elastic-daemon serve`") -> None:
    parser.add_argument("--serve-args", type=shlex.split, default=[], metavar="FLAGS", help=text)


def add_device(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="default: %(default)s")


def add_seed(parser: argparse.ArgumentParser) -> None:
    seed = random.randrange(1 << 32)
    parser.add_argument("--seed", type=int, default=seed, metavar="N", help="repeat an earlier run (default: random)")


def positive_int(text: str) -> int:
    if (number := int(text)) < 1:
        raise argparse.ArgumentTypeError(f"expected at least 1, got {number}")
    return number


def _writable_path(text: str) -> Path:
    """Reject a missing directory now instead of after the measurement."""
    path = Path(text)
    if not path.absolute().parent.is_dir():
        raise argparse.ArgumentTypeError(f"no such directory: {path.parent}")
    return path


def log_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def run_until_interrupted(work: Coroutine[Any, Any, None]) -> bool:
    """Run `work` and return True if it completed. Ctrl-C and SIGTERM cancel it, so that its cleanup runs."""
    try:
        asyncio.run(_cancel_on_sigterm(work))
    except (KeyboardInterrupt, asyncio.CancelledError):
        log_progress("interrupted")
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
