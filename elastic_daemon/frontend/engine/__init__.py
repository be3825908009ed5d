"""The engine clients that replace vLLM's own, so that ranks can come and go."""
