"""The CPU time of one recovery, by the size of the group."""
