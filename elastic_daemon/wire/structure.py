"""Describes the serialized structure of messages: wire tags, field names and types, and enum values.

Messages carry no version, so two versions are compared by this structure. Module paths do not count, nor do class names
other than tags, so code can move without making nodes incompatible.
"""

import hashlib
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from enum import Enum
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

from elastic_daemon.wire.codec import wire_tag


def fingerprint(messages: Iterable[Any], constants: Iterable[int]) -> str:
    structure = [*map(describe_messages, messages), *map(str, constants)]
    return hashlib.sha256("\n".join(structure).encode()).hexdigest()


def describe_messages(union: Any) -> str:
    """Return the tags and structures of one direction's messages, given as a union of classes or as a single class."""
    return "|".join(sorted(wire_tag(type_) + describe_type(type_) for type_ in get_args(union) or (union,)))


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
    if is_dataclass(type_):
        return f"{{{_describe_fields(type_, (field.name for field in fields(type_)))}}}"
    if names := getattr(type_, "_fields", ()):  # a named tuple, which is encoded as an array
        return f"({_describe_fields(type_, names)})"
    if type_.__module__.startswith(("elastic_daemon.", "watchdog.")):
        raise TypeError(f"{type_.__qualname__} declares no fields, so its structure cannot be compared")
    return type_.__name__


def _describe_fields(type_: type, names: Iterable[str]) -> str:
    hints = get_type_hints(type_)
    return ",".join(f"{name}:{describe_type(hints[name])}" for name in names)
