"""What outlives a supervisor: its snapshot, the state files and the history."""
