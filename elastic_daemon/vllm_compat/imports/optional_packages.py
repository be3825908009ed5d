"""Treats torch's media packages as absent if they are installed but cannot be imported.

vLLM requires them, and pip may select their CUDA builds next to a CPU build of torch. Text models use none of them, but
transformers and vLLM import whichever is installed.
"""

import importlib
import sys
from importlib.util import find_spec
from typing import Final

from elastic_daemon import patches
from elastic_daemon.errors import describe_exception

OPTIONAL_PACKAGES: Final = ("torchvision", "torchaudio", "torchcodec")

hidden_packages: dict[str, str] = {}
"""The import error of each hidden package."""


def hide_broken_packages() -> dict[str, str]:
    """Hide the packages that fail to import, and return their errors. Call this before importing transformers."""
    if patches.claim("process.hide_broken_packages"):
        for name in filter(find_spec, OPTIONAL_PACKAGES):
            try:
                importlib.import_module(name)
            except Exception as error:  # a mismatched library raises OSError, RuntimeError or AttributeError too
                hidden_packages[name] = describe_exception(error)
                for module in [module for module in sys.modules if module.partition(".")[0] == name]:
                    sys.modules.pop(module)
                sys.modules.setdefault(name, None)  # type: ignore[arg-type]
    return hidden_packages
