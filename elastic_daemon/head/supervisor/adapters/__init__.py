"""LoRA adapters that are loaded and unloaded while the daemon serves."""
