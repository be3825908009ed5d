"""The supervisor's connections to the other processes. `build.py` creates them all."""
