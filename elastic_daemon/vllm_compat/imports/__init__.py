"""Prepares a process to import vLLM: without a GPU, with a lost one, or with an incomplete installation."""
