"""The engine core and scheduler of a rank."""
