"""What vLLM's requests carry between the front end and the ranks, and the checks that both apply to them."""
