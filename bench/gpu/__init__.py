"""GPU microbenchmarks, and generators of test checkpoints."""
