"""Integrity checks of the group, and recovery from corruption."""
