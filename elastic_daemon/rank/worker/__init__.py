"""The workers and model runners of a rank."""
