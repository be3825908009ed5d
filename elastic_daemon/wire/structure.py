"""Describes the serialized structure of messages: wire tags, field names and types, and enum values.

Messages carry no version, so two versions are compared by this structure. Module paths and class names do not count, so
code can move without forcing a restart.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from enum import Enum
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from pydantic import BaseModel

from elastic_daemon.wire.codec import wire_tag


def fingerprint(types: Iterable[Any], constants: Iterable[int]) -> str:
    structure = [*map(describe_type, types), *map(str, constants)]
    return hashlib.sha256("\n".join(structure).encode()).hexdigest()


def describe_type(type_: Any) -> str:
    """Return the serialized structure of a type. Raise TypeError for one of our classes that declares no fields."""
    if isinstance(type_, UnionType) or get_origin(type_) is Union:
        return "|".join(sorted(map(describe_type, get_args(type_))))
    if get_origin(type_) is Literal:
        return "|".join(sorted(map(repr, get_args(type_))))
    if origin := get_origin(type_):
        return f"{describe_type(origin)}[{','.join(map(describe_type, get_args(type_)))}]"
    if not isinstance(type_, type):
        return repr(type_)
    if issubclass(type_, Enum):
        return "|".join(sorted(repr(member.value) for member in type_))
    if (names := _field_names(type_)) is None:
        return type_.__name__
    hints = get_type_hints(type_)
    described = ",".join(f"{name}:{describe_type(hints[name])}" for name in names)
    return f"{wire_tag(type_)}({described})"


def _field_names(type_: type) -> tuple[str, ...] | None:
    """Return None for a type of Python or a library."""
    if is_dataclass(type_):
        return tuple(field.name for field in fields(type_))
    if issubclass(type_, BaseModel):
        return (*type_.model_fields, *type_.__private_attributes__)
    if names := getattr(type_, "_fields", ()):  # a named tuple
        return tuple(names)
    if type_.__module__.startswith(("elastic_daemon.", "watchdog.")):
        raise TypeError(f"{type_.__qualname__} declares no fields, so its structure cannot be compared")
    return None
