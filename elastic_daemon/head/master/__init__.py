"""The master process, which keeps a supervisor running."""
