"""What one request costs other clients."""
