"""The checkpoint and copies of experts in host memory."""
