"""Patches of vLLM, torch and other libraries.

`catalog.py` declares every patch and explains why it exists; `registry.py` is the only code that installs one. Neither
imports vLLM or torch. The other modules hold replacements by topic. This package imports nothing of the daemon but its
errors, so any code may use it. A replacement that needs more stays with its feature.
"""

from elastic_daemon.patches.catalog import CATALOG
from elastic_daemon.patches.registry import applied, apply, check_targets, claim, is_needed, wrap

__all__ = ["CATALOG", "applied", "apply", "check_targets", "claim", "is_needed", "wrap"]
