"""Tensor-parallel ranks: the engine core and its TP worker processes."""
