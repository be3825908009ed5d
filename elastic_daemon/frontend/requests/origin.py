"""Who holds a request's client, which decides whether the request is lost when this daemon drops it."""

from contextvars import ContextVar
from enum import IntEnum


class Origin(IntEnum):
    CLIENT = 0
    NODE = 1  # a worker node's gateway, which survives the front end but passes this daemon's errors on
    GATEWAY = 2


CURRENT_ORIGIN = ContextVar("CURRENT_ORIGIN", default=Origin.CLIENT)
