"""`--kv-events-config`, `--ec-events-config`: a rank tells routers which blocks and pictures it has, on its own port.

vLLM takes port and name from a rank's place in its group. Two ranks may start in the same place, one after the other,
and a router names a rank by its number.
"""

from __future__ import annotations

import contextlib
from types import SimpleNamespace
from typing import Any

from vllm.config import VllmConfig
from vllm.distributed.kv_events import EventPublisher, EventPublisherFactory
from vllm.v1.core.sched import scheduler

from elastic_daemon.vllm_compat.changed import changed
from elastic_daemon.vllm_compat.rank_plan import rank_plan


def publishing_by_number(config: VllmConfig) -> contextlib.AbstractContextManager[None]:
    """While a scheduler is made."""

    def create(events: Any, place: int) -> EventPublisher:
        return EventPublisherFactory.create(events, place if events is None else rank_plan(config).rank)

    return changed(scheduler, EventPublisherFactory=SimpleNamespace(create=create))
