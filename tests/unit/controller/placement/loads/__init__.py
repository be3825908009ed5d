"""Recorded expert loads, and the programs that record them."""
