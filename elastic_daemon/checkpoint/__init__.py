"""Checkpoint monitoring and prefetching, and expert copies in host memory. Imports no vLLM."""
