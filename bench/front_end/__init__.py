"""The benchmark of the front end's CPU time."""
