"""Reads the sections of CHANGELOG.md."""

import re

from tests.support.documents import ROOT


def split_at(marks: str, text: str) -> dict[str, str]:
    """Map each heading of one level to the text below it."""
    _, *parts = re.split(rf"^{marks} (.+)\n", text, flags=re.MULTILINE)
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    assert len(sections) == len(parts) // 2, f"a heading is repeated: {parts[::2]}"
    return sections


def releases() -> dict[str, str]:
    """Map each version to its section, newest first."""
    return split_at("##", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))


def upgrade_steps(section: str) -> dict[str, str]:
    """Map each feature to its upgrade steps."""
    return split_at("####", split_at("###", section)["Upgrade steps"])
