"""CUDA graphs that are captured while a rank serves, and destroyed with their group."""
