"""Multi-node serving: the agent of a worker node, and its connections to the head node."""
