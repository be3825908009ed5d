"""Helpers for the scripts that generate pages in `docs/`."""

import argparse
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path

MAX_LINE_LENGTH = 120


def paragraph(text: str) -> str:
    """Normalize whitespace and wrap `text` without splitting flags or paths."""
    return textwrap.fill(" ".join(text.split()), MAX_LINE_LENGTH, break_long_words=False, break_on_hyphens=False)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a Markdown table, escaping any `|` in its cells."""

    def line(cells: Sequence[str]) -> str:
        return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"

    return "\n".join((line(header), "|" + "---|" * len(header), *map(line, rows)))


def page(blocks: Iterable[str]) -> str:
    """Join headings, paragraphs and tables into a page, skipping empty blocks."""
    return "\n\n".join(block.strip("\n") for block in blocks if block) + "\n"


def write_or_check(description: str | None, target: Path, text: str) -> int:
    """Write `text` to `target`, or with `--check` only compare them. Return the exit status."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="write nothing; exit status 1 if the file is out of date")
    if parser.parse_args().check:
        current = target.read_text(encoding="utf-8") if target.exists() else ""
        return 0 if current == text else 1
    target.write_text(text, encoding="utf-8")
    return 0
