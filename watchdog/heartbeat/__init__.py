"""Heartbeat pages, and the detection of hung and slow ranks from them (see docs/heartbeat.md)."""
