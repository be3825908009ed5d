"""Planned changes of the group: operations, the autoscaler, and graceful joins and departures."""
