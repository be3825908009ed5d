"""With `VLLM_BATCH_INVARIANT=1` tokens keep each bit when a survivor computes them again, behind a long prompt."""

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from bench.gpu.life import GPU_ENVIRONMENT
from elastic_daemon.cli.drill import rounding
from tests.contract import twins
from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(600)]

FLAGS = ("--device", "cuda", "--data-parallel-size", "2", "--ranks-per-gpu", "2", "--max-model-len", "1024")


@pytest.mark.skipif(torch.cuda.get_device_capability()[0] != 9, reason="only Hopper has a kernel for it")
async def test_latent_attention(tmp_path):
    model = twins.write("deepseek-ai/DeepSeek-V3", tmp_path / "twin", quantized=False)
    environment = {**GPU_ENVIRONMENT, "VLLM_BATCH_INVARIANT": "1"}
    with Cluster(tmp_path / "run", str(model), *FLAGS, "--enforce-eager", env=environment, warm=False) as cluster:
        decoded = await rounding.decode(cluster.url, "count 1 to 9 =")
        cluster.kill(1)
        assert await rounding.deviation(cluster.url, decoded) == 0
        assert not cluster.logged("tokens_may_differ")
