"""Runs the command line as `python -m elastic_daemon.cli`."""

from elastic_daemon.cli import main

main()
