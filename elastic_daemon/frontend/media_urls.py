"""Keeps media URLs away from internal services: only the hosts in `--allowed-media-domains` may be non-public."""

import asyncio
import contextlib
import functools
import socket
from collections.abc import Collection, Iterable
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies

import aiohttp
from vllm.connections import HTTPConnection
from vllm.exceptions import VLLMValidationError

from elastic_daemon import patches

NAT64_NETWORK = IPv6Network("64:ff9b::/96")


def is_public(text: str) -> bool:
    address = ip_address(text)
    if isinstance(address, IPv6Address):
        translated = IPv4Address(address.packed[-4:]) if address in NAT64_NETWORK else None
        address = address.ipv4_mapped or address.sixtofour or translated or address
    return address.is_global and not address.is_multicast


def _require_public(host: str, addresses: Iterable[str]) -> None:
    if not all(map(is_public, addresses)):
        raise VLLMValidationError(
            f"the media host {host} has a loopback, private or link-local address, and is not in "
            "--allowed-media-domains"
        )


class _PublicResolver(aiohttp.ThreadedResolver):
    """Checks the very addresses that are connected to, because a name can resolve differently each time."""

    def __init__(self, exempt_hosts: Collection[str | None]) -> None:
        super().__init__()
        self._exempt_hosts = exempt_hosts

    async def resolve(self, host: str, *args: Any, **kwargs: Any) -> Any:
        results = await super().resolve(host, *args, **kwargs)
        if host not in self._exempt_hosts:
            _require_public(host, (result["host"] for result in results))
        return results


def make_media_session(allowed_hosts: Collection[str]) -> aiohttp.ClientSession:
    async def check_hop(request: aiohttp.ClientRequest, send: Any) -> Any:
        """The resolver sees neither an address in a URL nor a host behind a proxy. This runs for each redirect."""
        if (host := request.url.raw_host or "") not in allowed_hosts:
            with contextlib.suppress(socket.gaierror):  # connecting fails too, unless a proxy knows the name
                results = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
                _require_public(host, (str(address[0]) for *_, address in results))
        return await send(request)

    proxies = {urlsplit(url).hostname for scheme, url in getproxies().items() if scheme != "no"}
    connector = aiohttp.TCPConnector(resolver=_PublicResolver({*allowed_hosts, *proxies}))
    # Without a cookie jar, because all clients share this session.
    jar = aiohttp.DummyCookieJar()
    return aiohttp.ClientSession(connector=connector, middlewares=(check_hop,), cookie_jar=jar, trust_env=True)


def restrict_media_urls(allowed_hosts: Collection[str]) -> None:
    """This covers forks too, as long as they are made before the first download."""
    get_session = functools.cache(lambda: make_media_session(allowed_hosts))

    async def get_async_client(_: HTTPConnection) -> aiohttp.ClientSession:
        return get_session()

    patches.apply("frontend.public_media_urls", HTTPConnection, get_async_client=get_async_client)
