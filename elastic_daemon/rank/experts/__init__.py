"""A rank's expert weights: its slots, how they are loaded and verified, and how they move while it serves."""
