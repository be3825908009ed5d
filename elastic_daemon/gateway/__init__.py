"""The gateway: it holds the clients' connections, and moves their requests between daemons. It imports no vLLM."""
