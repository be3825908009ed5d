"""Bounds the memory of a request's outputs, and builds large responses without blocking the event loop."""
