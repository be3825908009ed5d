"""How large a model is, from its directory: for `elastic-daemon plan`, and to tell what does not fit a GPU."""

from elastic_daemon.model_size.dialects import moe_layers
from elastic_daemon.model_size.reading import read_model_size
from elastic_daemon.model_size.size import ModelSize

__all__ = ["ModelSize", "moe_layers", "read_model_size"]
