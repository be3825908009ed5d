"""`elastic-watchdog device-plugin`: the Xids that NVIDIA's Kubernetes device plugin should skip.

The plugin stops offering a GPU at the first Xid that it does not skip, until it is restarted.
"""

import textwrap

from watchdog.policy.signals import SignalClass, SignalRule, SignalTable

UNCLASSIFIED_SOURCES = ("header", "header_excerpt")
"""These name an Xid without an action. The plugin keeps such Xids, since it also protects pods without a watchdog."""


def skippable_xids(table: SignalTable) -> list[int]:
    """Return the Xids whose first report leaves a GPU in service."""
    numbers = (signal.removeprefix("xid:") for signal in table.rules)
    return sorted(int(xid) for xid in numbers if xid.isdigit() and _is_skippable(table.rule(f"xid:{xid}")))


def _is_skippable(rule: SignalRule) -> bool:
    match rule.alone if rule.cls is SignalClass.COMPANIONS else rule.cls:
        case SignalClass.EXCLUDE | SignalClass.RE_READ:  # the plugin cannot read the recovery action
            return False
        case SignalClass.DRAIN:
            return rule.count > 1
        case _:
            return rule.source not in UNCLASSIFIED_SOURCES


def format_env_entry(table: SignalTable) -> str:
    """Return the entry for the `env` list of the plugin's container. The plugin ignores the spaces."""
    xids = textwrap.fill(
        ", ".join(map(str, skippable_xids(table))), 120, initial_indent="    ", subsequent_indent="    "
    )
    return f"- name: DP_DISABLE_HEALTHCHECKS\n  value: >-\n{xids}"
