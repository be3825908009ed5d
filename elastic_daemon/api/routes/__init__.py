"""The control routes, which the supervisor serves."""
