"""The `elastic-daemon` command line.

This module imports little, so that signals and a broken installation are handled before the slow imports begin.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from elastic_daemon.errors import ElasticError, explain_import_errors, require_own_watchdog

if TYPE_CHECKING:
    from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> None:
    """Run a command and exit with its status."""
    try:
        require_own_watchdog()
        with explain_import_errors():
            if argv is None:  # otherwise the process belongs to the caller
                _set_up_process()
            from elastic_daemon.cli import entrypoint
    except ElasticError as error:
        print(f"elastic-daemon: {error}", file=sys.stderr)
        sys.exit(error.exit_code)
    except KeyboardInterrupt:
        sys.exit(130)
    entrypoint.main(argv)


def _set_up_process() -> None:
    from watchdog.system.import_path import prevent_shadowing_in_children
    from watchdog.system.stop_signals import RESTART_SIGNAL, exit_on_stop_signal

    command = next((word for word in sys.argv[1:] if word != "--"), None)
    if command == "serve":
        exit_on_stop_signal(RESTART_SIGNAL)
    elif command == "agent":
        exit_on_stop_signal()
    prevent_shadowing_in_children("elastic_daemon", "watchdog")
