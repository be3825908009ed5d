"""Request state and policy: the ledger, admission, routing, rebalancing and validation."""
