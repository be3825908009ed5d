"""Starting, watching and reaping the processes of a node."""
