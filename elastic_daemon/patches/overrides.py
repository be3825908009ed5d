"""Temporary overrides of configuration values."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any


@contextlib.contextmanager
def override_attrs(target: object, **values: Any) -> Iterator[None]:
    """Set attributes of `target`, and restore them on exit. To replace code, use `patches.applied`."""
    original = {name: getattr(target, name) for name in values}
    _set_attrs(target, values)
    try:
        yield
    finally:
        _set_attrs(target, original)


def _set_attrs(target: object, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        setattr(target, name, value)
