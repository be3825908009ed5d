"""Decisions about nodes: admission, timeouts, drains, readiness, replacement and head failover."""
