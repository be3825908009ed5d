"""Parts of vLLM's configuration that are something else for a while."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any


@contextlib.contextmanager
def override_attrs(target: object, **values: Any) -> Iterator[None]:
    """`config` has these values meanwhile, and its own ones again afterwards. For code, use `patches.applied`."""
    own = {name: getattr(target, name) for name in values}
    _set_attrs(target, values)
    try:
        yield
    finally:
        _set_attrs(target, own)


def _set_attrs(target: object, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        setattr(target, name, value)
