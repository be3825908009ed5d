"""The scaling routes, which the supervisor answers, have the fields of vLLM's."""

from unittest.mock import AsyncMock

import httpx
import pytest
from fastapi import FastAPI
from vllm.entrypoints.serve.elastic_ep.api_router import attach_router
from vllm.entrypoints.serve.exception_handling.register import init_exception_handler

from elastic_daemon.api.routes.app import make_control_app
from elastic_daemon.vllm_compat.config.build import parse_vllm_flags
from tests.unit.api.fake_control_plane import FakeControlPlane

pytestmark = pytest.mark.newer_vllm


async def post(app, path, body):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://server") as client:
        return await client.post(path, json=body)


async def post_to_both(path, body=None):
    """Return the bodies from vLLM and from the daemon, which must agree on the status."""
    stock = FastAPI()
    stock.state.args = parse_vllm_flags(())
    stock.state.engine_client = AsyncMock(get_external_elastic_ep_status=AsyncMock(return_value=None))
    attach_router(stock)
    init_exception_handler(stock)
    theirs, ours = await post(stock, path, body), await post(make_control_app(FakeControlPlane()), path, body)
    assert theirs.status_code == ours.status_code
    return theirs.json(), ours.json()


async def test_status_at_rest():
    theirs, ours = await post_to_both("/is_scaling_elastic_ep")
    assert theirs.items() <= ours.items()


async def test_scale_result():
    theirs, ours = await post_to_both("/scale_elastic_ep", {"new_data_parallel_size": 3})
    assert theirs.keys() <= ours.keys()


@pytest.mark.parametrize("size", [0, "3"])
async def test_scale_error(size):
    theirs, ours = await post_to_both("/scale_elastic_ep", {"new_data_parallel_size": size})
    assert theirs["error"].keys() <= ours["error"].keys()
