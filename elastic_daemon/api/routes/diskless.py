"""Routes that read no file when they are called.

At the first call of a route FastAPI looks for the source of its function, for the text of an error. That would be on
the control loop, where storage that hangs holds up a recovery, or on the front end's, where it holds up all streams.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial, update_wrapper
from typing import Any

from fastapi.routing import APIRoute
from starlette.routing import BaseRoute

from elastic_daemon import patches


class NoSourceLookupRoute(APIRoute):
    """The `route_class` of a router."""

    def __init__(self, path: str, endpoint: Callable[..., Any], **options: Any) -> None:
        super().__init__(path, _hide_source(endpoint), **options)


def disable_source_lookup(routes: Iterable[BaseRoute]) -> None:
    """For routes that others have made."""
    for route in routes:
        if isinstance(route, APIRoute):
            patches.apply("http.no_source_lookup", route.dependant, call=_hide_source(route.endpoint))


def _hide_source(endpoint: Callable[..., Any]) -> Callable[..., Any]:
    """`inspect` knows no file of a `partial`, so FastAPI does without."""
    return update_wrapper(partial(endpoint), endpoint)
