"""Process groups that can be aborted from another thread and replaced in every epoch."""
