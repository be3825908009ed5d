"""Model sizes and checkpoint file metadata, read without importing vLLM, for `elastic-daemon plan` and fit checks."""

from elastic_daemon.checkpoint.size.config_fields import moe_layers
from elastic_daemon.checkpoint.size.estimate import ModelSize, read_model_size

__all__ = ["ModelSize", "moe_layers", "read_model_size"]
