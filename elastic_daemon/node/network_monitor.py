"""Keeps a node's network for collectives current, since interfaces come up late and addresses change.

The node chooses for all its ranks, and writes the address beside the fence word. They read it whenever they connect.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Final

import structlog

from elastic_daemon.concurrency import run_in_daemon_thread
from elastic_daemon.node import interfaces as net
from elastic_daemon.node.link_probe import answer_probes
from elastic_daemon.node.runtime.fence_word import FenceWord
from elastic_daemon.settings.node_address import ANY_ADDRESS, get_ipv4
from elastic_daemon.wire.sockets import BACKLOG

log = structlog.get_logger(__name__)

POLL_INTERVAL_S: Final = 0.5
LOOKUP_INTERVAL_S: Final = 5.0


class NetworkMonitor:
    """Calls `on_change` soon after each change, with the previous network. The first choice has none."""

    def __init__(
        self,
        variables: net.NetworkVariables,
        head_host: str,
        fence: FenceWord,
        on_change: Callable[[net.Network | None], None],
    ) -> None:
        self._variables = self._resolved_variables = variables
        self._fence, self._on_change = fence, on_change
        self.head_host = head_host  # no route is derived from a name: an agent sets the address at which it connects
        self.peers: Collection[str] = ()  # the addresses of all nodes with ranks
        self.network: net.Network | None = None  # the last one that was available
        self.addresses: set[str] = set()  # all that this node has
        self.up_addresses: set[str] = set()
        self.error: str | None = None  # why there is no network now
        self.probe_address: tuple[str, int] | None = None
        self._probes: asyncio.Task[None] | None = None

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as tasks:
                if self._variables.host_ip and get_ipv4(self._variables.host_ip) is None:
                    tasks.create_task(self._look_up_host_ip())
                while True:
                    await asyncio.sleep(POLL_INTERVAL_S)
                    if self.head_host:
                        self.refresh()
        finally:
            if self._probes is not None:
                self._probes.cancel()

    async def _look_up_host_ip(self) -> None:
        """In the background, because a recovery must not depend on DNS."""
        while True:
            with contextlib.suppress(OSError):
                address = await run_in_daemon_thread(partial(socket.gethostbyname, self._variables.host_ip))
                self._resolved_variables = replace(self._variables, host_ip=address)
            await asyncio.sleep(LOOKUP_INTERVAL_S)

    async def wait(self) -> None:
        """Return once the network is available."""
        while self.refresh() is not None:
            await asyncio.sleep(POLL_INTERVAL_S)

    def refresh(self) -> str | None:
        """Choose again, and return the error, if any. This does not block."""
        try:
            interfaces = net.list_interfaces()
            self.addresses = {one.address for one in interfaces}
            self.up_addresses = {one.address for one in interfaces if one.is_up}
            self._adopt(self._choose(interfaces))
            self.error = None
        except net.NetworkUnavailable as error:
            if str(error) != self.error:
                log.warning("network_unavailable", reason=str(error))
            self.error = str(error)
        except OSError as error:  # a shortage here, or a change meanwhile, says nothing about the chosen network
            if self.network is None:
                self.error = f"cannot use the network interfaces: {error.strerror}"
        return self.error

    def _choose(self, interfaces: list[net.Interface]) -> net.Network:
        head = get_ipv4(self.head_host) or ANY_ADDRESS
        remote = {peer for peer in self.peers if peer not in self.addresses and not net.is_loopback(peer)}
        # A head on loopback, on all addresses or with a name does not say which network the other nodes are on.
        targets = remote if head == ANY_ADDRESS or net.is_loopback(head) else {head}
        is_local = net.is_loopback(head) and not remote
        current = self._fence.address or (net.LOOPBACK if is_local else "")
        routed = net.find_routed(interfaces, targets, current, net.get_source_address)
        if routed is None and not targets:
            routed = net.find_default_interface(interfaces)
        return net.choose_network(self._resolved_variables, interfaces, routed, is_local=is_local)

    def _adopt(self, network: net.Network) -> None:
        previous, address = self.network, network.interface.address
        if network == previous:
            return
        if self.probe_address is None or self.probe_address[0] != address:
            listener = socket.create_server((address, 0), backlog=BACKLOG)
            if self._probes is not None:
                self._probes.cancel()
            self._probes, self.probe_address = asyncio.create_task(answer_probes(listener)), listener.getsockname()
            self._probes.add_done_callback(lambda _: listener.close())
        self.network, self._fence.address = network, address
        nccl = ",".join(one.name for one in network.nccl) or "its default"
        log.info(
            "collective_network", interface=network.interface.name, address=address, nccl=nccl, by=network.chosen_by
        )
        if network.ignored and (previous is None or not previous.ignored):
            log.warning("network_variable_ignored", names=network.ignored, reason="other nodes cannot reach loopback")
        # Other interfaces that match a pattern may come and go, as the bridges of containers do.
        if previous is None or (previous.interface.address, previous.nccl_bootstrap) != (
            address,
            network.nccl_bootstrap,
        ):
            asyncio.get_running_loop().call_soon(self._on_change, previous)  # the caller may be executing a decision
