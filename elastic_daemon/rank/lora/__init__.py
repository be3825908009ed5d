"""LoRA adapters on ranks whose experts move."""
