"""Support for vLLM's model runner V1, which vLLM 0.34 removed. Only the CPU worker may import this at module level."""
