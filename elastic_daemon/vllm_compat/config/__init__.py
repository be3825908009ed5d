"""Validation of vLLM flags, and the `VllmConfig` built from them. Start at `build.py`."""
