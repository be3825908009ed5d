"""Serving on several nodes: agents, their connections to the head node, and Ray and Kubernetes."""
