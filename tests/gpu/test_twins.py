"""Each published command serves the twin of its model on one GPU, says what stock vLLM says, and survives a kill."""

import asyncio

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from bench.gpu.life import GPU_ENVIRONMENT
from elastic_daemon.vllm_compat.by_version import VLLM
from tests import twin_drill
from tests.contract import twins
from tests.contract.published_commands import PUBLISHED
from tests.e2e.two_servers import require_nixl

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(3 * twin_drill.START_S)]


@pytest.mark.parametrize(
    "published", [one for one in PUBLISHED if "AMD" not in one.model], ids=lambda one: f"{one.model} on {one.gpus}"
)
def test_a_published_command_survives(published, tmp_path, monkeypatch):
    for name, value in {**GPU_ENVIRONMENT, "ELASTIC_EXPERIMENTAL": str(int(not VLLM.twins_drilled))}.items():
        monkeypatch.setenv(name, value)
    command = twin_drill.scaled(published.flags, twins.write_for(published.flags, tmp_path))
    if command.decodes:
        require_nixl()
    expected = asyncio.run(twin_drill.of_stock(command, "cuda", tmp_path / "stock.log"))
    found = asyncio.run(twin_drill.drill(command, "cuda", tmp_path / "daemon.log"))
    twin_drill.assert_survived(command, expected, found)
