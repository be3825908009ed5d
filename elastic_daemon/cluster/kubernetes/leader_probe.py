"""A standby's question to the leader's health port, which does not depend on the API server."""

import asyncio
from typing import Final

import httpx
import msgspec

from elastic_daemon.api.listeners import local_url
from elastic_daemon.cluster.health_server import LEADER_PATH
from elastic_daemon.cluster.kubernetes.decisions import ServingLeader

PROBE_TIMEOUT_S: Final = 1.5
"""Allows for one SYN retransmission, and for three attempts before the Lease expires."""


async def ask_leader(address: tuple[str, int]) -> ServingLeader | None:
    """Return who leads and serves at `address`, or None for any other response or none."""
    try:
        # The request is plain HTTP, so loading CAs would only block the loop. A proxy is meant for model downloads.
        async with asyncio.timeout(PROBE_TIMEOUT_S), httpx.AsyncClient(verify=False, trust_env=False) as client:
            response = await client.get(local_url(*address) + LEADER_PATH)
        return msgspec.json.decode(response.raise_for_status().content, type=ServingLeader)
    except (httpx.HTTPError, msgspec.DecodeError, OSError):  # includes TimeoutError
        return None
