"""The daemon's side of the watchdog: process management, GPU discovery and verdict handling."""
