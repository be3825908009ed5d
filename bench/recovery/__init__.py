"""The benchmark of client pauses when a rank is killed."""
