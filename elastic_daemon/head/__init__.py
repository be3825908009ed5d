"""The processes of the head node that command all nodes: the master process and the supervisor."""
