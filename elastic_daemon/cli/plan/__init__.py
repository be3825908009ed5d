"""`elastic-daemon plan`: sizes a deployment without a GPU, a daemon or vLLM."""
