"""Scenarios that inject a fault or a group change into a daemon under load, and their runner."""
