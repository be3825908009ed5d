"""Keeps FastAPI from reading source files while it serves.

On a route's first call, FastAPI looks up the endpoint's source for use in error messages. Hung storage would then block
the supervisor's loop, and with it a recovery, or the front end's loop, and with it all streams.
"""

from collections.abc import Callable, Iterable
from functools import partial, update_wrapper
from typing import Any

from fastapi.routing import APIRoute
from starlette.routing import BaseRoute

from elastic_daemon import patches


class NoSourceLookupRoute(APIRoute):
    """Use this as a router's `route_class`."""

    def __init__(self, path: str, endpoint: Callable[..., Any], **kwargs: Any) -> None:
        super().__init__(path, _hide_source(endpoint), **kwargs)


def disable_source_lookup(routes: Iterable[BaseRoute]) -> None:
    """Patch existing routes, such as vLLM's."""
    for route in routes:
        if isinstance(route, APIRoute):
            patches.apply("http.no_source_lookup", route.dependant, call=_hide_source(route.endpoint))


def _hide_source(endpoint: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the endpoint in a `partial`, for which `inspect` finds no source file."""
    return update_wrapper(partial(endpoint), endpoint)
