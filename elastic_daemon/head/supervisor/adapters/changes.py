"""Loads and unloads adapters on all nodes or on none.

A load reads the adapter, copies it to every node with ranks, and has one rank try it. None of that is visible. The new
catalog is then saved for the next supervisor and head, and only then sent to the front end.
"""

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Final

import msgspec
import structlog

from elastic_daemon.controller.adapters import MAX_CATALOG_BYTES, Adapter, AdapterCatalog, expire
from elastic_daemon.controller.capacity.gpu_pool import HEAD_NODE
from elastic_daemon.controller.nodes.head_failover import Adoption
from elastic_daemon.controller.nodes.roster import Roster
from elastic_daemon.errors import ConfigError, ControlClosed, OperationUnavailable
from elastic_daemon.head.supervisor.adapters.copies import AdapterCopies
from elastic_daemon.head.supervisor.adapters.reader import PREFIX, AdapterReader
from elastic_daemon.head.supervisor.links.frontend import FrontendLink
from elastic_daemon.head.supervisor.links.nodes import NodeLinks
from elastic_daemon.head.supervisor.links.ranks import RankLinks
from elastic_daemon.node.node import Node
from elastic_daemon.node.runtime.directory import RuntimePaths
from elastic_daemon.node.runtime.rank_files import try_unlink
from elastic_daemon.node.runtime.state_files import load_state, save_state
from elastic_daemon.settings.schema import Settings
from elastic_daemon.telemetry.events import EventLog

log = structlog.get_logger(__name__)

MAINTENANCE_INTERVAL_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.05
MAX_RANK_LOSSES: Final = 2
"""While they try an adapter, which may itself be the cause."""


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
        get_node: Callable[[], Node],
    ) -> None:
        self._get_settings, self._runtime, self._events, self._roster = get_settings, runtime, events, roster
        self._frontend, self._ranks, self._get_node = frontend, ranks, get_node
        self.copies = AdapterCopies(nodes, self._get_digests)
        self.saved = frontend.adapters
        """None while the adapters are those of `--lora-modules`."""
        self.save_snapshot: Callable[[], None] = lambda: None
        self._reader: AdapterReader | None = None
        self._lock = asyncio.Lock()
        self._staged: set[str] = set()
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

    def _get_digests(self) -> frozenset[str]:
        """Every zygote has the adapters of `--lora-modules` in memory."""
        return self._catalog.digests.union(self._staged, self._last_used) - self._initial.digests

    # Changes

    async def load(self, name: str, path: str, *, may_replace: bool) -> None:
        self._require_free(name, may_replace)
        self._reader = self._reader or AdapterReader(self._get_node().zygote)
        async with self._reader.read(name, path, self._runtime.adapters_dir) as (digest, file), self._lock:
            self._require_free(name, may_replace)
            catalog = self._catalog.change(name, Adapter(name, path, digest))
            if len(msgspec.json.encode(catalog)) > MAX_CATALOG_BYTES:
                raise ConfigError(f"the daemon already has {len(self._catalog.served)} adapters; unload some")
            try:
                self._staged.add(digest)
                await self.copies.list_files(HEAD_NODE)  # no earlier deletion is still running
                file.rename(file.with_name(digest))
                await self._distribute(digest)
                await self._try_on_a_rank(digest)
                await self._commit(catalog)
            finally:
                self._staged.clear()
        self._events.record("adapter_loaded", {"adapter": name, "path": path, "digest": digest})

    async def unload(self, name: str) -> None:
        self._require_started()
        async with self._lock:
            if self._catalog.find(name) is None:
                raise LookupError(f"The lora adapter '{name}' cannot be found.")
            await self._commit(self._catalog.change(name, None))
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

    async def _commit(self, catalog: AdapterCatalog) -> None:
        self.saved = catalog
        self.save_snapshot()
        try:
            save_state(self._runtime.adapter_catalog, durable=False, config=self._digest_config(), **asdict(catalog))
        except OSError as error:
            log.warning("adapters_not_saved", error=error.strerror)
            try_unlink(self._runtime.adapter_catalog)  # or a restart would serve earlier versions
        # Each reply shows that an agent has the snapshot. A node that does not reply is about to be lost.
        await asyncio.gather(*map(self.copies.list_files, self._serving_nodes[1:]), return_exceptions=True)
        applied = asyncio.Event()
        self._frontend.apply_adapters(catalog)
        self._frontend.call_when_applied(applied.set)
        await applied.wait()

    # Startup and shutdown

    async def restore(self, adoption: Adoption | None) -> None:
        """In the first supervisor, continue with the adapters of an earlier head, or of this one before its crash."""
        settings = self._get_settings()
        if adoption is not None:
            self.saved = adoption.state.adapters
        elif settings.runtime_lora and settings.leader_lease is None:  # or another head may have changed them since
            self.saved = load_state(self._runtime.adapter_catalog, "adapters", self._parse_saved)
        if self.saved is None:
            self.forget()
        else:
            self._events.record("adapters_restored", {"adapters": [one.name for one in self.saved.served]})
        nodes = [HEAD_NODE, *sorted(adoption.nodes if adoption and self.saved else ())]
        for node in nodes:
            await self._complete(node, nodes)
        if self.saved is not None:
            await self._commit(self.saved)

    def _digest_config(self) -> str:
        model = self._get_node().model
        assert model is not None
        config = self._get_settings().vllm_flags, model.config_digest, model.required_config, model.commit
        return hashlib.sha256(repr(config).encode()).hexdigest()

    def _parse_saved(self, body: object) -> AdapterCatalog | None:
        assert isinstance(body, dict)
        return msgspec.convert(body, AdapterCatalog) if body["config"] == self._digest_config() else None

    def forget(self) -> None:
        """Without the catalog, the files go with the runtime directory."""
        try_unlink(self._runtime.adapter_catalog)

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
                    await self._commit(catalog)

    def _start_completing(self, node: str) -> None:
        if node not in self._completing:
            task = self._completing[node] = asyncio.create_task(self._complete(node, self._serving_nodes))
            task.add_done_callback(lambda _: self._completing.pop(node))

    async def _complete(self, node: str, sources: list[str]) -> None:
        """Delete and copy a node's files. A failure is reported by the load or the rank that waits for them."""
        with contextlib.suppress(OperationUnavailable):
            if lost := await self.copies.complete(node, sources) - self._staged:
                async with self._lock:
                    await self._drop(lost & await self.copies.complete(node, sources))

    async def _drop(self, lost: frozenset[str]) -> None:
        """Unload versions that no node has, so that clients get a 404 and their operator loads them again."""
        self._last_used = {digest: at for digest, at in self._last_used.items() if digest not in lost}
        for adapter in self._catalog.served:
            if adapter.digest in lost:
                self._events.record("adapter_lost", {"adapter": adapter.name, "path": adapter.path})
        if lost & self._catalog.digests:
            await self._commit(self._catalog.without(lost))
