"""Fault injection drills on real GPUs."""
