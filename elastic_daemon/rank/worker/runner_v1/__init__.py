"""Model runner V1, which CPU ranks use with vLLM 0.32. Only the CPU worker may import this at module level."""
