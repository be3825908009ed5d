"""Parts of vLLM's configuration that are something else for a while."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any


@contextlib.contextmanager
def changed(config: object, **values: Any) -> Iterator[None]:
    """`config` has these values meanwhile, and its own ones again afterwards. For code, use `patches.applied`."""
    own = {name: getattr(config, name) for name in values}
    _set(config, values)
    try:
        yield
    finally:
        _set(config, own)


def _set(config: object, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        setattr(config, name, value)
