"""Copies of experts in host memory, from which a repair loads faster than from the checkpoint."""
