"""Copied as `sitecustomize.py`, this gives each new process a different protocol fingerprint."""

from elastic_daemon.node.runtime import shared_memory

shared_memory.LOG_HALF_BYTES += 1
