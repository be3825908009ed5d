"""What the head does through the Kubernetes API: leader election, pod labels and evictions."""
