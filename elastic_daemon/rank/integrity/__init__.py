"""Detection of corrupted values: weight checksums, the arithmetic audit and the logits guard."""
