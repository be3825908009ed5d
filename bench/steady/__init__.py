"""The comparison of fault-free performance with stock vLLM."""
