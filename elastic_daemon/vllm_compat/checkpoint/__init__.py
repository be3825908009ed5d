"""Download the checkpoint, check that it is complete, and detect later changes to it."""
