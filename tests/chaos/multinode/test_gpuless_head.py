"""A head with `--device cuda` and no driver serves requests. CPU ranks stand in for those on GPUs."""

import asyncio
import contextlib
import re
import subprocess
import sys

import httpx
import psutil
import pytest

from bench.lib.multimodal import image_part
from bench.lib.ports import find_free_ports
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import needs
from tests.e2e.cluster import Cluster, assert_correct_output
from tests.support.certificates import make_hosts_key

pytestmark = [pytest.mark.chaos, pytest.mark.slow, pytest.mark.newer_vllm(slow=True), needs(V0_36)]


def test_head_without_a_driver_serves_through_a_kill(socket_dir):
    head, key = f"127.0.0.1:{find_free_ports()}", ("--hosts-key", str(make_hosts_key(socket_dir / "hosts.pem")))
    agent = ("agent", head, *key, "--device", "cpu", "--ranks", "2", "--runtime-dir", str(socket_dir / "agent"))
    ranks = ("--data-parallel-size", "2", "--local-ranks", "0", "--ranks-per-host", "2", "--restore", "auto")
    with contextlib.ExitStack() as stack:
        process = stack.enter_context(subprocess.Popen([sys.executable, "-m", f"{__package__}.cpu_agent", *agent]))
        stack.callback(process.kill)
        cluster = Cluster(socket_dir / "head", "--device", "cuda", "--hosts-listen", head, *key, *ranks, warm=False)
        stack.enter_context(cluster)

        assert_correct_output(cluster, during=lambda: cluster.kill(1))
        assert cluster.health()["last_shrink"]["requests"]["replayed"] > 0
        cluster.wait_until_ok()
        assert_correct_output(cluster)

        # The head's own config has the default block size for GPUs, and no blocks.
        labels = re.findall(r"^vllm:cache_config_info{(.*)}", httpx.get(f"{cluster.url}/metrics").text, re.MULTILINE)
        assert len(labels) == 2
        assert all(',block_size="128"' in f",{one}" for one in labels)
        libraries = {one.path for pid in cluster.descendants() for one in psutil.Process(pid).memory_maps()}
        assert not [path for path in libraries if re.search(r"/lib(cuda|nvidia-ml)\.so", path)]


async def test_images_are_limited_by_the_encoder_cache_of_the_ranks(socket_dir, tmp_path):
    from tests.contract.frontend.standby import start_standby
    from tests.contract.models.multimodal import write

    async with start_standby(socket_dir, "--max-model-len", "1024", model=str(write("qwen3_vl", tmp_path))) as standby:

        def ask(pixels):
            body = {"messages": [{"role": "user", "content": [image_part(0, pixels, pixels)]}], "max_tokens": 1}
            return asyncio.create_task(standby.http.post("/v1/chat/completions", json=body))

        standby.take_over(encoder_cache_size=16)  # a token covers 32 x 32 pixels
        refused, served = ask(256), ask(128)
        _, request = await standby.engine.next()
        assert [feature.mm_position.length for feature in request.mm_features] == [16]
        await standby.engine.send_tokens(request.request_id, 40, finished=True)
        assert ((await refused).status_code, (await served).status_code) == (400, 200)
