"""Takes the ids, timestamps and fingerprint of a response from its journal, so that a replay repeats them."""

from __future__ import annotations

import hashlib
import importlib
import random
import time
import uuid
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Final

from starlette.datastructures import State

from elastic_daemon import patches

UUID_MODULES: Final = ("vllm.utils", "vllm.entrypoints.anthropic.serving")
TIME_MODULES: Final = tuple(
    f"vllm.entrypoints.{name}.serving"
    for name in ("anthropic", "openai.chat_completion", "openai.completion", "openai.responses")
)


@dataclass
class StableIds:
    """The ids of one request. They reveal nothing about `seed`, and so nothing about each other."""

    seed: bytes
    created_at: float
    fingerprint: str | None = None  # it names the size of the group, and vLLM's version
    drawn: int = 0

    def draw(self) -> bytes:
        self.drawn += 1
        return hashlib.sha256(self.seed + self.drawn.to_bytes(8)).digest()[:16]

    def fork(self) -> StableIds:
        """Return the ids for work in another process."""
        return StableIds(self.draw(), self.created_at, self.fingerprint)


CURRENT_IDS: ContextVar[StableIds | None] = ContextVar("CURRENT_IDS", default=None)


class _ModuleProxy:
    def __init__(self, module: ModuleType, **replacements: object) -> None:
        self._module = module
        vars(self).update(replacements)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


def _uuid4() -> uuid.UUID:
    return uuid.uuid4() if (ids := CURRENT_IDS.get()) is None else uuid.UUID(bytes=ids.draw(), version=4)


def _time() -> float:
    return time.time() if (ids := CURRENT_IDS.get()) is None else ids.created_at


def _choices(population: Sequence[str], k: int) -> list[str]:
    return (random if (ids := CURRENT_IDS.get()) is None else random.Random(ids.draw())).choices(population, k=k)


def install_stable_ids() -> None:
    """Call this before the sandboxes fork, because validating a request draws its id."""
    for name in UUID_MODULES:
        patches.apply("frontend.stable_ids", importlib.import_module(name), uuid=_ModuleProxy(uuid, uuid4=_uuid4))
    for name in TIME_MODULES:
        patches.apply("frontend.stable_ids", importlib.import_module(name), time=_ModuleProxy(time, time=_time))
    patches.apply("frontend.stable_ids", importlib.import_module("vllm.parser.mistral"), choices=_choices)


def _get_fingerprint(handler: object) -> str | None:
    return vars(handler)["system_fingerprint"] if (ids := CURRENT_IDS.get()) is None else ids.fingerprint


def install_stable_fingerprint(state: State) -> None:
    """Patch the route handlers in the `state` of vLLM's application."""
    for handler in (state.openai_serving_chat, state.openai_serving_completion):
        subclass = type(type(handler).__name__, (type(handler),), {"system_fingerprint": property(_get_fingerprint)})
        patches.apply("frontend.stable_fingerprint", handler, __class__=subclass)
