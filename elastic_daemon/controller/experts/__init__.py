"""Which rank holds which expert, and the moves of experts while the group serves."""
