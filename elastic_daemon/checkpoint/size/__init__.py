"""Model sizes and checkpoint file metadata, read without importing vLLM, for `elastic-daemon plan` and fit checks."""
