"""KV connectors (CPU offloading and NIXL) that stay correct across an aborted step."""
