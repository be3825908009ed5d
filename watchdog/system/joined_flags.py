"""Finds a flag that shares one argument with its value, as YAML lists and quoted shell variables tend to produce.

argparse takes any argument with a space for a value. So `"--api-key KEY"` would set no key, and could be published as
a model's name. The Helm chart's validate.yaml has the same patterns.
"""

import re
from collections.abc import Iterable

FLAG_LIST_FLAGS = ("--watchdog-flags", "--watchdog_flags")
"""The value of these is a whole command line."""

_LEADING_FLAG = re.compile(r"\s*(--?[A-Za-z][\w.+-]*)\s|\s+(--[A-Za-z][\w.+-]*)")
_BURIED_ACCESS_FLAG = re.compile(
    r"[\s=](--(?:(?:api|admin|hosts)[-_]key(?:[-_]file)?|hf[-_]token|ssl[-_][a-z_-]+))(?:[\s=]|$)"
)
"""A value may mention other flags, but losing one of these would leave the server open or publish a secret."""


def describe_joined_flag(arguments: Iterable[str]) -> str | None:
    """Return an error message for the first such argument, if any. It omits the value, which may be a secret."""
    previous = ""
    for argument in arguments:
        leading = None if previous in FLAG_LIST_FLAGS else _LEADING_FLAG.match(argument)
        if match := leading or _BURIED_ACCESS_FLAG.search(argument):
            flag = match[match.lastindex or 0]
            return f"{flag} shares one argument with other text; write {flag}=VALUE, or two separate arguments"
        previous = argument
    return None
