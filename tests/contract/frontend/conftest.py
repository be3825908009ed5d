"""Fixtures for tests of the engine client."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import zmq.asyncio
from vllm.config import VllmConfig

from elastic_daemon.frontend.engine.failover_client import ElasticClient
from tests.contract.frontend.engine_client_harness import Harness
from tests.contract.frontend.fake_engines import TIMEOUT_S, input_address, output_address


@pytest.fixture
async def harness(socket_dir: Path) -> AsyncIterator[Harness]:
    client = ElasticClient(VllmConfig(), input_address(socket_dir), output_address(socket_dir), TIMEOUT_S)
    context = zmq.asyncio.Context()
    yield Harness(socket_dir, client, context)
    client.shutdown()
    client.resources.ctx.destroy(linger=0)
    context.destroy(linger=0)
