"""Process management on one node: children, lifelines, shared memory, runtime and state files."""
