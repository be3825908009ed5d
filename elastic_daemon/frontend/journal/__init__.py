"""The API server's half of the gateway: it records what a response depends on, and replays that after a fault."""
