"""`elastic-daemon drill`: kills a rank under load and compares the output with a run without faults."""
