"""Fuzzing of request parameters across rank kills."""
