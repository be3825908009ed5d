"""The raw bandwidth of a GPU, and generators of test checkpoints."""
