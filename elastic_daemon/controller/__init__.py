"""The pure state machine that makes all recovery and scaling decisions; start reading at `controller.py`."""
