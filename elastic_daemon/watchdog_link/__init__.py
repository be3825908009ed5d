"""The daemon's side of the watchdog: its process, the GPU list and verdicts."""
