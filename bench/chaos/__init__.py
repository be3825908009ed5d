"""Random faults under requests of all kinds."""
