"""What an operator types: the commands of `elastic-daemon`."""

from elastic_daemon.cli.entrypoint import main, make_parser

__all__ = ["main", "make_parser"]
