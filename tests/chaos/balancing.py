"""Flags that make a daemon move experts often."""

import json

BALANCING = json.dumps({"step_interval": 10, "window_size": 2})
"""Windows so short that each sees a different load, which keeps experts moving."""
