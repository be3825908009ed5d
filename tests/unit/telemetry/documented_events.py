"""The manual's table of events."""

import re

from tests.support.documents import ROOT

ROW = re.compile(r"^\| (`\w+`(?:, `\w+`)*) \| (\w+)(; .*?)? \|", re.MULTILINE)


def documented() -> dict[str, tuple[str, str]]:
    """Return each documented event's level, and the condition, if any, under which it is only info."""
    table = (ROOT / "docs" / "events.md").read_text(encoding="utf-8").partition("## All events")[2]
    rows = [
        (name, level, exception) for names, level, exception in ROW.findall(table) for name in re.findall(r"\w+", names)
    ]
    assert len(rows) > 40
    return {name: (level, exception) for name, level, exception in rows}
