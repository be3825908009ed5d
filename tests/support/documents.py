"""Parsing of the README and the manual: prose, code spans, anchors and shell commands."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
DOCUMENTS = (ROOT / "README.md", *sorted(DOCS.rglob("*.md")))

CODE_BLOCK = re.compile(r"^```.*?^```", re.MULTILINE | re.DOTALL)
SHELL_BLOCK = re.compile(r"^```(sh|bash|console|text)\n(.*?)^```", re.MULTILINE | re.DOTALL)

PROGRAMS = (
    r"(?:elastic-(?:daemon|watchdog)|make|python|bash|pip|uv|curl|sed|ssh|openssl|watch|system(?:ctl|d-\w+)|journalctl)"
)
INLINE_COMMAND = re.compile(rf"(?:\$ )?((?:\w+=\S+ )*(?:\.venv/bin/)?{PROGRAMS} \S.*)")
"""A code span that is a command: one of these programs with at least one argument."""
INLINE_SUBCOMMAND = re.compile(
    r"(?:serve|config|status|scale|drain|exclude|release|automation|autoscale|events|drill|plan) \S.*"
)
"""A code span that omits `elastic-daemon`, such as `release 2`."""


@dataclass(frozen=True, order=True)
class Command:
    """A documented command, with continuation lines joined and its comment removed."""

    document: str
    line: str


def commands() -> list[Command]:
    return sorted({Command(path.relative_to(ROOT).as_posix(), line) for path in DOCUMENTS for line in _commands(path)})


def prose(path: Path) -> str:
    """Return a document without its code blocks."""
    return CODE_BLOCK.sub("", path.read_text(encoding="utf-8"))


def spans(path: Path) -> list[str]:
    """Return the inline code spans of a document, including those that wrap onto the next line."""
    paragraphs = re.split(r"\n\s*\n", prose(path))
    return [span for text in paragraphs for span in re.findall(r"`([^`]+)`", re.sub(r"\s*\n\s*", " ", text))]


def anchors(path: Path) -> set[str]:
    """Return the anchors that GitHub generates for a document's headings."""
    headings = re.findall(r"^#+ (.+)$", prose(path), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def _commands(path: Path) -> Iterator[str]:
    for language, body in SHELL_BLOCK.findall(path.read_text(encoding="utf-8")):
        for line in re.sub(r"\\\n\s*", "", body).splitlines():
            if language in ("console", "text"):
                if line.startswith("$ "):  # Other lines are output.
                    yield _without_comment(line.removeprefix("$ "))
            elif command := _without_comment(line):
                yield command
    for span in spans(path):
        if match := INLINE_COMMAND.fullmatch(span):
            yield match[1]
        elif INLINE_SUBCOMMAND.fullmatch(span):
            yield f"elastic-daemon {span}"


def _without_comment(line: str) -> str:
    return re.sub(r"(^|\s+)#.*$", "", line).strip()
