"""Each published command serves its scaled-down model on one GPU, matches stock vLLM, and survives a kill."""

import asyncio

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from bench.gpu_drill.session import GPU_ENVIRONMENT
from tests.contract.models import scaled_down
from tests.contract.models.published_commands import PUBLISHED
from tests.e2e.disaggregated import require_nixl
from tests.support import scaled_down_drill

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(3 * scaled_down_drill.START_TIMEOUT_S)]


@pytest.mark.parametrize(
    "published",
    [entry for entry in PUBLISHED if "AMD" not in entry.model],
    ids=lambda entry: f"{entry.model} on {entry.gpus}",
)
def test_published_command_survives_a_kill(published, tmp_path, monkeypatch):
    for name, value in {
        **GPU_ENVIRONMENT,
    }.items():
        monkeypatch.setenv(name, value)
    command = scaled_down_drill.scale_down(published.flags, scaled_down.write_for(published.flags, tmp_path))
    if command.decodes:
        require_nixl()
    expected = asyncio.run(scaled_down_drill.generate_with_stock(command, "cuda", tmp_path / "stock.log"))
    report = asyncio.run(scaled_down_drill.run_drill(command, "cuda", tmp_path / "daemon.log"))
    scaled_down_drill.assert_survived(command, expected, report)
