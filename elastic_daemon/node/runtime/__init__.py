"""The files and shared memory of a running daemon, and the state files that outlive it."""
