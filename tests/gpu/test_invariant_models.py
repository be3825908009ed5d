"""With `VLLM_BATCH_INVARIANT=1`, logprobs are bit-identical when a survivor recomputes them after a long prompt."""

import pytest
import torch

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

from bench.gpu.checkpoint import ModelShape, write_checkpoint
from bench.gpu_drill.session import GPU_ENVIRONMENT
from elastic_daemon.cli.drill import logprob_checks
from tests.contract.models import families, scaled_down
from tests.e2e.cluster import Cluster

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(600)]

FLAGS = ("--device", "cuda", "--data-parallel-size", "2", "--ranks-per-gpu", "2", "--max-model-len", "1024")


async def assert_logprobs_identical(directory, model, *flags):
    environment = {**GPU_ENVIRONMENT, "VLLM_BATCH_INVARIANT": "1"}
    with Cluster(directory / "run", str(model), *FLAGS, *flags, env=environment, warm=False) as cluster:
        baseline = await logprob_checks.record_baseline(cluster.url, "count 1 to 9 =")
        cluster.kill(1)
        assert await logprob_checks.measure_logprob_drift(cluster.url, baseline) == 0
        assert not cluster.logged("tokens_may_differ")


@pytest.mark.parametrize(
    ("head", "flags"),
    [(128, ["--no-enforce-eager"]), (64, ["--enforce-eager"]), (128, ["--enforce-eager", "--kv-cache-dtype", "fp8"])],
    ids=["compiled", "small-heads", "fp8-cache"],
)
async def test_attention(tmp_path, head, flags):
    shape = ModelShape(layers=2, hidden=256, expert=128, heads=8, kv_heads=2, head=head, vocabulary=256)
    write_checkpoint(tmp_path / "model", shape, "bfloat16")
    await assert_logprobs_identical(tmp_path, tmp_path / "model", *flags)


async def test_sliding_windows(tmp_path):
    model = families.write("gpt_oss", tmp_path / "model")
    await assert_logprobs_identical(tmp_path, model, "--enforce-eager", "--dtype", "bfloat16")


@pytest.mark.skipif(torch.cuda.get_device_capability()[0] != 9, reason="only Hopper has a batch-invariant MLA kernel")
async def test_latent_attention(tmp_path):
    model = scaled_down.write("deepseek-ai/DeepSeek-V3", tmp_path / "model", quantized=False)
    await assert_logprobs_identical(tmp_path, model, "--enforce-eager")
