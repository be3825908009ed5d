"""The daemon's settings, their sources, and its handling of vLLM's flags and environment variables."""
