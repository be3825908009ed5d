"""Recovery: fence, regroup and resume, after a fault or a supervisor failover."""
