"""Checkpoint files: their identity, tensors, checksums and sizes. Imports no vLLM."""
