"""How large a model is, from its directory: for `elastic-daemon plan`, and to tell what does not fit a GPU."""

from elastic_daemon.model_size.config_fields import moe_layers
from elastic_daemon.model_size.estimate import ModelSize, read_model_size

__all__ = ["ModelSize", "moe_layers", "read_model_size"]
