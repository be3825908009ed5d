"""Messages between the daemon's processes, their encoding, and both sides of the control connection."""
