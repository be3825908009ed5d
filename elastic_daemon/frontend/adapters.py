"""Resolves the name of a LoRA adapter to a version, once per request."""

import time
from collections.abc import Iterable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any

from starlette.types import ASGIApp, Receive, Scope, Send
from vllm.entrypoints.openai.models.serving import OpenAIServingModels
from vllm.lora.request import LoRARequest

from elastic_daemon.controller.adapters import Adapter, AdapterCatalog
from elastic_daemon.frontend.journal.entries import CURRENT_JOURNAL
from elastic_daemon.vllm_compat.config.build import Deployment
from elastic_daemon.vllm_compat.lora import list_initial_adapters

KEEP_S = 2.0
"""Longer than the interval of the reports to the supervisor."""

_SELECTED: ContextVar[dict[str, LoRARequest]] = ContextVar("_SELECTED")
"""The adapters that the current HTTP request has looked up, by name."""


class _VersionRequest(LoRARequest):
    """Its `lora_path` is the digest, by which ranks find the weights and vLLM separates cached prefixes."""

    source: str = ""

    @property
    def path(self) -> str:
        """What `/v1/models` shows."""
        return self.source


class ServedAdapters(Mapping[str, LoRARequest]):
    """Stands in for `OpenAIServingModels.lora_requests`, which vLLM reads several times for each request."""

    def __init__(self) -> None:
        self._initial = AdapterCatalog()
        self._parents: dict[str, str] = {}
        self._selections: dict[int, dict[str, LoRARequest]] = {}  # of the running HTTP requests
        self._kept_until: dict[str, float] = {}
        self.update(None)

    def install(self, models: OpenAIServingModels, deployment: Deployment, catalog: AdapterCatalog | None) -> None:
        self._initial = AdapterCatalog(list_initial_adapters(deployment.args, deployment.adapters))
        self._parents = {name: request.base_model_name for name, request in models.lora_requests.items()}
        self.update(catalog)
        models.lora_requests = self

    def update(self, catalog: AdapterCatalog | None) -> None:
        self.catalog = catalog = catalog or self._initial
        self._served = {adapter.name: self._make_request(adapter) for adapter in catalog.served}
        self._retired = {(adapter.name, adapter.digest): self._make_request(adapter) for adapter in catalog.retired}

    def _make_request(self, adapter: Adapter) -> LoRARequest:
        """The id is the same in all API servers, for routing. Ranks choose their own."""
        lora_id, parent = int(adapter.digest[:12], 16) + 1, self._parents.get(adapter.name)
        return _VersionRequest(adapter.name, lora_id, adapter.digest, parent, source=adapter.path)

    def __getitem__(self, name: str) -> LoRARequest:
        selected = _SELECTED.get({})
        if name not in selected:
            journal = CURRENT_JOURNAL.get()
            earlier = None if journal is None else self._retired.get((name, journal.needs.adapter))
            selected[name] = earlier or self._served[name]
            if journal is not None:
                journal.select_adapter(selected[name].lora_path)
        return selected[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._served)

    def __len__(self) -> int:
        return len(self._served)

    def values(self) -> Any:
        return self._served.values()  # listing them selects none

    def keep(self, digests: Iterable[str]) -> None:
        """Count these as used for now, because a gateway has requests with them, perhaps on another daemon."""
        self._kept_until |= dict.fromkeys(digests, time.monotonic() + KEEP_S)

    def find_used(self, generating: Iterable[LoRARequest | None]) -> frozenset[str]:
        """Return the digests that requests need. `generating` includes background responses."""
        selected = (adapter for selection in self._selections.values() for adapter in selection.values())
        now = time.monotonic()
        self._kept_until = {digest: until for digest, until in self._kept_until.items() if now < until}
        return frozenset(one.lora_path for one in (*selected, *generating) if one is not None).union(self._kept_until)

    def wrap_app(self, app: ASGIApp) -> ASGIApp:
        async def select_once(scope: Scope, receive: Receive, send: Send) -> None:
            selected: dict[str, LoRARequest] = {}
            _SELECTED.set(selected)
            self._selections[id(selected)] = selected
            try:
                await app(scope, receive, send)
            finally:
                del self._selections[id(selected)]

        return select_once
