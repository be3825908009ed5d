"""KV cache blocks in shared host memory, which outlive the rank that computed them."""
