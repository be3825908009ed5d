"""API servers: separate processes that serve HTTP and detokenize for the front end."""
