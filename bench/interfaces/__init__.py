"""Times every interface beside stock vLLM."""
