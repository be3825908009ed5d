"""What a supervisor has in common with ranks, front end, zygote and keeper, which may have older code than it has.

They talk in messages without versions, and leave each other records. All of that follows from the types in it: where
these are the same, old and new code understand each other.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import Any, get_args, get_type_hints

from pydantic import BaseModel

from elastic_daemon.host import shared_log, shared_record
from elastic_daemon.host.heir import Estate
from elastic_daemon.supervisor.succession import Will
from elastic_daemon.wire.frontend_messages import FromFrontend, ToFrontend
from elastic_daemon.wire.host_messages import FromAgent, Open, ToAgent
from elastic_daemon.wire.keeper_messages import FromKeeper, FromSupervisor
from elastic_daemon.wire.rank_messages import FromRank, ToRank
from elastic_daemon.wire.zygote_messages import FromZygote, ToZygote
from watchdog.heartbeat import layout

SAID = (
    *(FromRank, ToRank, FromFrontend, ToFrontend, FromZygote, ToZygote, FromAgent, Open, ToAgent),
    *(FromKeeper, FromSupervisor, Estate, Will),
)
MEMORY = (shared_record.ROOM_BYTES, shared_log.HALF_BYTES, layout.VERSION)


def terms() -> str:
    """Equal for two versions that understand each other."""
    described = sorted({line for type_ in SAID for line in describe(type_, set())})
    return hashlib.sha256("\n".join([*described, *map(str, MEMORY)]).encode()).hexdigest()


def describe(type_: Any, known: set[Any]) -> Iterator[str]:
    """A line for each class of ours that it is made of."""
    for part in get_args(type_):
        yield from describe(part, known)
    if not isinstance(type_, type) or type_ in known:
        return
    known.add(type_)
    name = f"{type_.__module__}.{type_.__qualname__}"
    if issubclass(type_, Enum):
        yield f"{name}: {[(member.name, member.value) for member in type_]}"
    elif names := _fields_of(type_):
        types = get_type_hints(type_)
        yield f"{name}: {[(each, str(types[each])) for each in names]}"
        for each in names:
            yield from describe(types[each], known)


def _fields_of(type_: type) -> tuple[str, ...]:
    """None of what Python and libraries bring. Raises TypeError where a class of ours does not say what it has."""
    if is_dataclass(type_):
        return tuple(field.name for field in fields(type_))
    if issubclass(type_, BaseModel):
        return (*type_.model_fields, *type_.__private_attributes__)  # a pickle has both
    if found := getattr(type_, "_fields", ()):  # of a named tuple
        return tuple(found)
    if type_.__module__.startswith(("elastic_daemon.", "watchdog.")):
        raise TypeError(f"{type_.__qualname__} has no fields that could be compared")
    return ()
