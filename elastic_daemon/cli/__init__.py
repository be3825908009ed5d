"""The `elastic-daemon` command line."""

import sys

from elastic_daemon.errors import watchdog_conflict_error

try:
    from elastic_daemon.cli.arguments import make_parser
    from elastic_daemon.cli.entrypoint import main
except ImportError as error:
    if (error.name or "").partition(".")[0] != "watchdog":
        raise
    conflict = watchdog_conflict_error(error)
    print(f"elastic-daemon: {conflict}", file=sys.stderr)
    sys.exit(conflict.exit_code)

__all__ = ["main", "make_parser"]
