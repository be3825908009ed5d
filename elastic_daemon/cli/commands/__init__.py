"""The implementations of the `elastic-daemon` commands."""
