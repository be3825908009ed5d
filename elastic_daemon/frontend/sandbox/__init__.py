"""Sandboxes: disposable processes with a CPU time and memory limit, for work whose cost a client controls."""
