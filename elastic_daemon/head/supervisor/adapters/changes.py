"""Loads and unloads adapters on all nodes or on none.

A load reads the adapter, copies it to every node with ranks, and has one rank try it. None of that is visible. The new
catalog is then saved for the next start, supervisor and head, and only then sent to the front end.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final, cast

import msgspec

from elastic_daemon.checkpoint.identity import list_briefly
from elastic_daemon.concurrency import BackgroundTasks
from elastic_daemon.controller import protocol as p
from elastic_daemon.controller.adapters import (
    MAX_CATALOG_BYTES,
    Adapter,
    AdapterCatalog,
    admit,
    expire,
    list_trials,
    restore,
)
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE
from elastic_daemon.controller.experts.weights import digest_files
from elastic_daemon.controller.nodes.head_failover import Adoption
from elastic_daemon.controller.nodes.roster import Roster
from elastic_daemon.errors import ConfigError, ControlClosed, OperationUnavailable
from elastic_daemon.head.supervisor.adapters.copies import AdapterCopies
from elastic_daemon.head.supervisor.adapters.reader import PREFIX, AdapterReader
from elastic_daemon.head.supervisor.adapters.store import AdapterStore, StoredAdapters
from elastic_daemon.head.supervisor.links.frontend import FrontendLink
from elastic_daemon.head.supervisor.links.nodes import NodeLinks
from elastic_daemon.head.supervisor.links.ranks import RankLinks
from elastic_daemon.node.node import Node
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.node.runtime.rank_files import try_unlink
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import EventLog

MAINTENANCE_INTERVAL_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.05
MAX_RANK_LOSSES: Final = 2
"""While they try an adapter, which may itself be the cause."""
DIGITS: Final = 12
"""Of the digests that each entry of the catalog repeats."""


class AdapterChanges:
    """A refused change raises ConfigError or LookupError. Any other ElasticError means that a retry may succeed."""

    def __init__(
        self,
        get_settings: Callable[[], Settings],
        runtime: RuntimePaths,
        events: EventLog,
        roster: Roster,
        nodes: NodeLinks,
        frontend: FrontendLink,
        ranks: RankLinks,
        tasks: BackgroundTasks,
        get_node: Callable[[], Node],
        get_term: Callable[[], int],
    ) -> None:
        self._get_settings, self._runtime, self._events, self._roster = get_settings, runtime, events, roster
        self._frontend, self._ranks, self._get_node = frontend, ranks, get_node
        self._tasks, self._get_term = tasks, get_term
        self._dispatch_ready, ranks.on_ready = ranks.on_ready, self._on_rank_ready
        self._store = AdapterStore(get_settings(), runtime)
        self.copies = AdapterCopies(nodes, self._get_digests)
        self.saved = frontend.adapters
        """None while the adapters are those of `--lora-modules`."""
        self.save_snapshot: Callable[[], None] = lambda: None
        self._reader: AdapterReader | None = None
        self._lock = asyncio.Lock()
        self._staged: set[str] = set()
        self._trials: dict[Adapter, str | None] = {}
        self._last_used: dict[str, float] = {}
        self._completing: dict[str, asyncio.Task[None]] = {}  # by node

    @property
    def _initial(self) -> AdapterCatalog:
        model = self._get_node().model
        return AdapterCatalog(() if model is None else model.adapters)

    @property
    def _catalog(self) -> AdapterCatalog:
        return self.saved or self._initial

    @property
    def _serving_nodes(self) -> list[str]:
        """The head node is first, and always has the files."""
        return [HEAD_NODE, *sorted(set(self._roster.worker_ranks.values()))]

    @property
    def _config(self) -> str:
        """A digest of everything that can make a rank refuse an adapter."""
        model = self._get_node().model
        assert model is not None
        return model.identity.derive_key(self._get_settings().vllm_flags, model.required_config)[:DIGITS]

    @property
    def warning(self) -> str:
        withheld = [f"{one.adapter.name} ({one.reason})" for one in self._catalog.withheld if one.reason]
        return f"adapters that are not served until you load them again: {list_briefly(withheld)}" if withheld else ""

    def _get_digests(self) -> frozenset[str]:
        """Every zygote has the adapters of `--lora-modules` in memory."""
        catalog = self._catalog
        loaded = {one.digest for one in (*catalog.served, *catalog.retired, *catalog.waiting) if one.weights}
        unloaded = self._last_used.keys() - self._initial.digests - catalog.digests
        return frozenset(loaded | self._staged | unloaded)

    # Changes

    async def load(
        self, name: str, path: str, *, may_replace: bool, is_abandoned: Callable[[], Awaitable[bool]]
    ) -> None:
        """`is_abandoned` returns whether the client has left, and may since have made another change."""
        self._require_free(name, may_replace)
        self._reader = self._reader or AdapterReader(self._get_node().zygote, self._tasks)
        reading = self._reader.read(name, path, self._runtime.adapters_dir, is_abandoned)
        async with reading as (digest, file), self._lock:
            self._require_free(name, may_replace)
            assert self._frontend.published is not None
            adapter = Adapter(name, path, digest, self._frontend.published.weights[:DIGITS], self._config)
            if len(msgspec.json.encode(catalog := self._catalog.change(name, adapter))) > MAX_CATALOG_BYTES:
                raise ConfigError(f"the daemon already has {len(self._catalog.served)} adapters; unload some")
            try:
                self._staged.add(digest)
                await self.copies.list_files(HEAD_NODE)  # no earlier deletion is still running
                file.rename(file.with_name(digest))
                await self._distribute(digest)
                await self._try_on_a_rank(digest)
                await self._save(catalog)
                await self._publish(catalog)
            finally:
                self._staged.clear()
        self._events.record("adapter_loaded", {"adapter": name, "path": path, "digest": digest})

    async def unload(self, name: str) -> None:
        self._require_started()
        async with self._lock:
            if (catalog := self._catalog.change(name, None)) == self._catalog:
                raise LookupError(f"The lora adapter '{name}' cannot be found.")
            await self._save(catalog)
            await self._publish(catalog)
        self._events.record("adapter_unloaded", {"adapter": name})

    def _require_started(self) -> None:
        if (group := self._frontend.published) is None or not group.epoch or group.left_s is not None:
            raise OperationUnavailable("the daemon is starting or stopping")

    def _require_free(self, name: str, may_replace: bool) -> None:
        self._require_started()
        if not may_replace and self._catalog.find(name) is not None:
            raise ConfigError("it has already been loaded; set 'load_inplace' to true to replace it")

    async def _distribute(self, digest: str) -> None:
        """A node that gets its first rank meanwhile receives the file before that rank starts."""
        nodes = self._serving_nodes
        results = await asyncio.gather(
            *(self.copies.complete(node, nodes[:1]) for node in nodes), return_exceptions=True
        )
        for node, result in zip(nodes, results, strict=True):
            if isinstance(result, BaseException):
                if node in self._serving_nodes:  # otherwise it is lost, with its ranks
                    raise result
            elif digest in result:
                raise OperationUnavailable("its copy in the runtime directory was deleted")

    async def _try_on_a_rank(self, digest: str) -> None:
        """Only one rank is at risk. It has the most TP workers, because those rule out more adapters."""
        deadline, losses = time.monotonic() + self._get_settings().hold_timeout, 0
        while True:
            group = self._frontend.published
            if group is not None and group.serving and group.active:
                rank = max(group.active, key=lambda identity: len(self._roster.pids.get(identity, ())))
                try:
                    for reason in (await self._ranks.call([rank], "check_adapter", digest)).values():
                        if reason is not None:
                            raise ConfigError(reason)
                        return
                except (ControlClosed, TimeoutError, RuntimeError) as error:
                    if (losses := losses + 1) >= MAX_RANK_LOSSES:
                        raise OperationUnavailable(f"no rank could try it: {str(error) or 'timed out'}") from error
            if time.monotonic() >= deadline:
                raise OperationUnavailable("no rank is serving")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _save(self, catalog: AdapterCatalog) -> None:
        await self._store.save(StoredAdapters(catalog, self._initial.served, self._get_term()))

    def _set_catalog(self, catalog: AdapterCatalog) -> None:
        for one in {*catalog.withheld} - {*self._catalog.withheld}:
            if one.reason:
                fields = {"adapter": one.adapter.name, "path": one.adapter.path, "reason": one.reason}
                self._events.record("adapter_lost", fields)
        self.saved = catalog
        self.save_snapshot()

    async def _publish(self, catalog: AdapterCatalog) -> None:
        self._set_catalog(catalog)
        # Each reply shows that an agent has the snapshot. A node that does not reply is about to be lost.
        await asyncio.gather(*map(self.copies.list_files, self._serving_nodes[1:]), return_exceptions=True)
        applied = asyncio.Event()
        self._frontend.apply_adapters(self._catalog)  # which `admit_waiting` may have changed meanwhile
        self._frontend.call_when_applied(applied.set)
        await applied.wait()

    # Startup

    async def restore(self, adoption: Adoption | None) -> None:
        """In the first supervisor, continue with the adapters of an earlier head, or with the stored ones."""
        if not ((may_change := self._get_settings().runtime_lora) or self._initial.served):
            return
        if adoption is not None:
            self.saved = adoption.state.adapters
        elif (stored := await self._store.load()) is not None:
            self.saved = restore(stored.catalog, stored.initial, self._initial.served, self._config)
            if not may_change or self._get_term() > stored.term + 1:
                reason = "another head may have changed it" if may_change else "--runtime-lora is off"
                self.saved = self.saved.without(self._get_digests(), reason)
        if self.saved is None:
            return
        nodes = [HEAD_NODE, *sorted(adoption.nodes if adoption else ())]
        for node in nodes:
            await self._complete(node, nodes)
        await self._publish(self.saved)
        names = {adapter.name for adapter in replace(self.saved, retired=()).adapters}
        self._events.record("adapters_restored", {"adapters": sorted(names)})

    def _on_rank_ready(self, ready: p.RankReady) -> None:
        """A rank joins only after the trials, so `admit_waiting` can decide before the first request arrives."""

        async def try_adapters() -> None:
            async with self._lock:
                for adapter in list_trials(self._catalog, digest_files(ready.weights), self._config):
                    if adapter not in self._trials:
                        self._trials[adapter] = await self._find_refusal(adapter, ready)
            self._dispatch_ready(ready)

        if self.saved is None or not self.saved.waiting:
            return self._dispatch_ready(ready)
        self._tasks.spawn(try_adapters())

    def admit_waiting(self, weights: str) -> None:
        """Call this before the front end learns of a group. A successor that misses the result decides the same."""
        if self.saved is None or not self.saved.waiting:
            return
        if (catalog := admit(self.saved, weights, self._config, self._trials)) != self.saved:
            self._set_catalog(catalog)
            self._frontend.apply_adapters(catalog)

    async def _find_refusal(self, adapter: Adapter, ready: p.RankReady) -> str | None:
        with contextlib.suppress(ControlClosed, TimeoutError, RuntimeError, KeyError):
            reasons = await self._ranks.call([(ready.rank, ready.incarnation)], "check_adapter", adapter.digest)
            return cast(str | None, reasons[ready.rank])
        return "no rank could try it"

    # Maintenance

    def prepare_node(self, node: str) -> None:
        """Call this before a rank starts there."""
        if self._get_settings().runtime_lora:
            self.copies.announce(node)
            self._start_completing(node)

    async def run(self) -> None:
        for file in self._runtime.adapters_dir.glob(f"{PREFIX}*") if self._reader is None else ():
            try_unlink(file)  # of the previous supervisor
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._expire_versions())
            while True:  # also while a change holds the lock, which may be waiting for a rank
                for node in self._serving_nodes:
                    self._start_completing(node)
                await asyncio.sleep(MAINTENANCE_INTERVAL_S)

    async def _expire_versions(self) -> None:
        while True:
            await asyncio.sleep(MAINTENANCE_INTERVAL_S)
            async with self._lock:
                in_use = self._frontend.get_adapters_in_use()
                catalog, self._last_used = expire(self._catalog, self._last_used, in_use, time.monotonic())
                if catalog != self._catalog:
                    await self._publish(catalog)
                if self.saved is not None and not self._store.is_busy:  # which also undoes a change that has failed
                    with contextlib.suppress(OperationUnavailable):
                        await self._save(self.saved)

    def _start_completing(self, node: str) -> None:
        if node not in self._completing:
            task = self._completing[node] = asyncio.create_task(self._complete(node, self._serving_nodes))
            task.add_done_callback(lambda _: self._completing.pop(node))

    async def _complete(self, node: str, sources: list[str]) -> None:
        """Delete and copy a node's files. A failure is reported by the load or the rank that waits for them."""
        with contextlib.suppress(OperationUnavailable):
            if missing := await self.copies.complete(node, sources) - self._staged:
                await self._store.copy_back(missing)
                async with self._lock:
                    await self._drop(missing & await self.copies.complete(node, sources))

    async def _drop(self, lost: frozenset[str]) -> None:
        self._last_used = {digest: at for digest, at in self._last_used.items() if digest not in lost}
        if lost & self._catalog.digests:
            await self._publish(self._catalog.without(lost, "its stored copy is missing or damaged"))
