"""The rank process: a vLLM engine core and worker that can leave a group and join the next."""
