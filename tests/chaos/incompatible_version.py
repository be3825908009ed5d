"""Copied as `sitecustomize.py`, this gives each new process a different protocol fingerprint."""

from elastic_daemon.host import shared_log

shared_log.HALF_BYTES += 1
