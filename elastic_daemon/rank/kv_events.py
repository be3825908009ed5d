"""`--kv-events-config`, `--ec-events-config`: a rank tells routers which blocks and pictures it has, on its own port.

vLLM takes port and name from a rank's place in its group. Two ranks may start in the same place, one after the other,
and a router names a rank by its number.
"""

from __future__ import annotations

import contextlib
from types import SimpleNamespace

from vllm.config import VllmConfig
from vllm.distributed.kv_events import EventPublisherFactory
from vllm.v1.core.sched import scheduler

from elastic_daemon.vllm_compat.changed import changed
from elastic_daemon.vllm_compat.rank_plan import rank_plan


def publishing_by_number(config: VllmConfig) -> contextlib.AbstractContextManager[None]:
    """While a scheduler is made."""
    if config.kv_events_config is None and getattr(config, "ec_events_config", None) is None:
        return contextlib.nullcontext()
    number = rank_plan(config).rank
    factory = SimpleNamespace(create=lambda events, _place: EventPublisherFactory.create(events, number))
    return changed(scheduler, EventPublisherFactory=factory)
