"""Recorded loads of experts, and the programs that record them."""
