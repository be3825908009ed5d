"""Validation of vLLM flags, and the `VllmConfig` built from them. Start at `accept_or_refuse.py`."""
