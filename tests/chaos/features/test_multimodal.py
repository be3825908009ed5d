"""Requests with images, video and audio match stock vLLM through kills. Run them with `make test-multimodal`."""

import asyncio
import base64
import functools
import io
import json
import math
from importlib.util import find_spec

import httpx
import pytest

from bench.lib.multimodal import audio_part, image_part
from tests.chaos.kv_cache import nixl_flags
from tests.contract.models.multimodal_prompts import LENGTH, READERS, SAMPLING
from tests.e2e.cluster import Cluster, Trigger, assert_same, run_streams
from tests.e2e.disaggregated import LOOPBACK, require_nixl
from tests.e2e.metrics import metric_total
from tests.support import fork_server
from tests.support.lora_adapters import write_adapter_for_layers
from tests.support.messages import words_in

pytestmark = [
    pytest.mark.chaos,
    pytest.mark.slow,
    pytest.mark.multimodal,
    pytest.mark.skipif(find_spec("torchvision") is None, reason="needs torchvision: run `make test-multimodal`"),
]

LOGPROB_TOLERANCE = {"float32": 1e-4, "bfloat16": 0.15}


class Model:
    """A tiny multimodal checkpoint, with stock vLLM's output for its test conversations."""

    def __init__(self, family, directory):
        self.reader = READERS[family]
        self.stock = fork_server.run_for_json("tests.contract.models.multimodal", family, str(directory), timeout_s=200)
        self.flags = (str(directory), "--dtype", self.reader.dtype, "--max-model-len", str(LENGTH))
        self.flags += ("--limit-mm-per-prompt", json.dumps(self.reader.limits), "--max-num-seqs", "4")
        assert self.stock[0] != self.stock[1], "the output depends on the image"

    def assert_as_stock(self, cluster, during=None, at_tokens=1):
        """Run all conversations, and call `during` once clients have received `at_tokens` tokens."""
        tolerance = LOGPROB_TOLERANCE[self.reader.dtype]
        for got, want in zip(asyncio.run(self._run_all(cluster, Trigger(during, at_tokens))), self.stock, strict=True):
            for (token, logprob), (expected, expected_logprob) in zip(got, want, strict=True):
                assert logprob == pytest.approx(expected_logprob, abs=tolerance)
                if token != expected:  # a near-tie, after which the streams diverge
                    assert self.reader.dtype == "bfloat16"
                    break

    async def _run_all(self, cluster, trigger):
        async with httpx.AsyncClient(base_url=cluster.url, timeout=200, verify=False) as client:
            streams = (stream_chat(client, messages, trigger) for messages in self.reader.questions())
            answers = await asyncio.gather(*streams)
        await trigger.done()
        return answers


async def stream_chat(client, messages, trigger):
    body = {"messages": messages, **SAMPLING, "stream": True, "logprobs": True, "return_token_ids": True}
    output = []
    async with client.stream("POST", "/v1/chat/completions", json=body) as response:
        assert response.status_code == 200, await response.aread()
        async for line in response.aiter_lines():
            if line.startswith("data: {"):
                chunk = json.loads(line.removeprefix("data: "))
                assert "error" not in chunk, chunk
                (choice,) = chunk["choices"]
                for at, token in enumerate(choice.get("token_ids") or ()):
                    output.append((token, choice["logprobs"]["content"][at]["logprob"]))
                    trigger.token()
    return output


def answer(cluster, parts):
    async def generate():
        async with httpx.AsyncClient(base_url=cluster.url, timeout=200, verify=False) as client:
            return await stream_chat(client, [{"role": "user", "content": parts}], Trigger(None, 1))

    return asyncio.run(generate())


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return functools.cache(lambda family: Model(family, tmp_path_factory.mktemp(family)))


def replayed(cluster):
    """Return the number of requests that were replayed on another rank."""
    return len(cluster.readmitted())


@pytest.mark.parametrize("family", READERS)
def test_tensor_parallel_ranks_match_stock_through_a_kill(models, family, socket_dir):
    model = models(family)
    with Cluster(socket_dir / "run", *model.flags, "--data-parallel-size", "2", "--tensor-parallel-size", "2") as run:
        model.assert_as_stock(run, lambda: run.kill(0), at_tokens=8)
        assert run.active() == [1]
        assert replayed(run)
        assert not run.logged("compiled_while_serving")
        # The encoders have run, and must not have changed a checked tensor. The first pass may have begun before that.
        passes = functools.partial(metric_total, run.url, "elastic_integrity_checks_total")
        needed = passes() + 2
        run.wait_for(lambda: passes() >= needed)


def test_kill_during_chunked_prefill_of_images(models, socket_dir):
    """Each prompt takes several steps, and most are unfinished when the first token arrives.

    Some may not have reached a rank yet, so the test kills the rank that gets the first request.
    """
    model = models("qwen3_vl")
    flags = ("--data-parallel-size", "2", "--max-num-batched-tokens", "16", "--api-server-count", "2")
    with Cluster(socket_dir / "run", *model.flags, *flags) as run:
        model.assert_as_stock(run, lambda: run.kill(0))
        assert replayed(run)
        assert run.find_processes("API server 1")
        assert "Warning" not in run.log.partition('"rank_ready"')[2]


@pytest.mark.newer_vllm
def test_cached_images_reach_a_rank_that_joins_later(models, socket_dir):
    model = models("qwen3_vl")
    flags = ("--data-parallel-size", "1", "--survive-losses", "0", "--max-ranks", "2", "--spare-gpus", "1")
    with Cluster(socket_dir / "run", *model.flags, *flags, "--mm-processor-cache-type", "shm") as run:
        model.assert_as_stock(run)
        httpx.post(f"{run.url}/scale_elastic_ep", json={"new_data_parallel_size": 2}, timeout=200).raise_for_status()
        model.assert_as_stock(run, lambda: run.kill(0))
        assert run.active() == [1]


def test_cached_images_reach_a_single_rank_that_restarts(models, socket_dir):
    model = models("qwen3_vl")
    flags = ("--data-parallel-size", "1", "--survive-losses", "0")
    with Cluster(socket_dir / "run", *model.flags, *flags, env={"ELASTIC_RESTORE": "auto"}) as run:
        model.assert_as_stock(run)
        model.assert_as_stock(run, lambda: run.kill(0))
        assert replayed(run)


def test_batch_invariant_audio_encoding_ignores_other_inputs(models, socket_dir):
    """In the second daemon, the long clip is already cached, so the short one is encoded alone."""
    clips = [audio_part(220, 2.5), audio_part(900, 0.7)]
    flags = (*models("qwen3_omni").flags, "-dp", "1", "--survive-losses", "0", "--mm-processor-cache-gb", "0")
    with Cluster(socket_dir / "a", *flags, env={"VLLM_BATCH_INVARIANT": "1"}) as run:
        together = answer(run, clips)
    with Cluster(socket_dir / "b", *flags, env={"VLLM_BATCH_INVARIANT": "1"}) as run:
        answer(run, clips[:1])
        assert answer(run, clips) == together


def test_reused_uuid_does_not_select_another_image(models, socket_dir):
    first, second = image_part(1, 40, 40), image_part(2, 40, 40)
    with Cluster(socket_dir / "run", *models("llama4").flags, "-dp", "1", "--survive-losses", "0") as run:
        reused = [answer(run, [image | {"uuid": "image-1"}]) for image in (first, second)]
        assert reused[0] != reused[1]
        assert [token for token, _ in reused[1]] == [token for token, _ in answer(run, [second])]
        url = {"type": "image_url", "image_url": {"url": f"{run.url}/livez"}}
        refused = httpx.post(f"{run.url}/v1/chat/completions", json={"messages": [{"role": "user", "content": [url]}]})
        assert refused.is_client_error and "--allowed-media-domains" in refused.text


def test_single_tile_image_crashes_no_rank(models, socket_dir):
    body = {"messages": [{"role": "user", "content": [image_part(1, 40, 40)]}], **SAMPLING}
    with Cluster(socket_dir / "run", *models("llama4").flags, "--data-parallel-size", "2") as run:
        response = httpx.post(f"{run.url}/v1/chat/completions", json=body, timeout=200).raise_for_status()
        assert response.json()["usage"]["completion_tokens"] == SAMPLING["max_tokens"]
        assert run.active() == [0, 1]


def test_inputs_that_would_put_nan_in_the_kv_cache_are_refused(models, socket_dir):
    import soundfile

    model, file = models("qwen3_omni"), io.BytesIO()
    soundfile.write(file, [0.0, math.nan] * 8000, 16000, "FLOAT", format="WAV")
    part = {"type": "input_audio", "input_audio": {"data": base64.b64encode(file.getvalue()).decode(), "format": "wav"}}
    body = {"messages": [{"role": "user", "content": [image_part(1), part]}], **SAMPLING}
    with Cluster(
        socket_dir / "run", *model.flags, "-dp", "1", "--survive-losses", "0", "--trust-request-mm-kwargs"
    ) as run:
        response = httpx.post(f"{run.url}/v1/chat/completions", json=body, timeout=200)
        assert response.status_code == 400
        assert {"2", "audio", "input_audio_features", "nan"} <= words_in(response.json()["error"]["message"])
        # Twice, because the second request hits vLLM's processor cache.
        scaled = {"mm_processor_kwargs": {"rescale_factor": 1e30}}
        for _ in range(2):
            body = {"messages": [{"role": "user", "content": [image_part(1)]}], **SAMPLING, **scaled}
            response = httpx.post(f"{run.url}/v1/chat/completions", json=body, timeout=200)
            assert response.status_code == 400
            assert {"1", "image", "pixel_values"} <= words_in(response.json()["error"]["message"])
        model.assert_as_stock(run)


def test_lora_adapter_with_encoder_layers_needs_language_model_only(models, socket_dir):
    sizes = {"model.language_model.layers.0.self_attn.q_proj": (128, 128), "model.visual.blocks.0.attn.proj": (64, 64)}
    adapter = write_adapter_for_layers(socket_dir / "adapter", sizes)
    flags = (*models("qwen3_vl").flags, "-dp", "2", "--enable-lora", "--lora-modules", f"adapted={adapter}")
    status, log = Cluster(socket_dir / "refused", *flags).wait_for_exit()
    assert status == 2 and "visual.blocks.0" in log
    with Cluster(socket_dir / "run", *flags, "--language-model-only", "--served-model-name", "tiny-moe") as run:
        adapted = run_streams(run, model="adapted")
        assert [one.token_ids for one in adapted] != [one.token_ids for one in run_streams(run)]
        assert_same(run_streams(run, during=lambda: run.kill(0), model="adapted"), adapted)


def test_video_pruning_is_refused(models, socket_dir):
    status, log = Cluster(socket_dir / "run", *models("qwen3_vl").flags, "--video-pruning-rate", "0.5").wait_for_exit()
    [error] = [line for line in log.splitlines() if line.startswith("elastic-daemon: ")]
    assert status == 2 and "--video-pruning-rate" in error


def test_decode_instance_requires_the_images_of_a_prompt(models, socket_dir):
    require_nixl()

    def post(route, **body):
        transfer = {"do_remote_prefill": True}  # without blocks, so the daemon prefills, as after a fault
        return httpx.post(f"{run.url}{route}", json={**body, "kv_transfer_params": transfer}, timeout=200)

    def chat(part):
        messages = [{"role": "user", "content": [part]}]
        return post("/v1/chat/completions", messages=messages, max_tokens=1, return_token_ids=True)

    flags = (*models("qwen3_vl").flags, "-dp", "1", "--survive-losses", "0", *nixl_flags("kv_consumer"))
    with Cluster(socket_dir / "run", *flags, env=LOOPBACK) as run:
        sizes = chat({"type": "image_embeds", "image_embeds": {"image_grid_thw": [1, 4, 4]}})
        assert sizes.status_code == 400
        assert "enable-mm-embeds" in sizes.text, "embeddings of any size are refused"
        whole = chat(image_part(1)).raise_for_status().json()
        placeholders = post("/v1/completions", prompt=whole["prompt_token_ids"], max_tokens=1)
        assert placeholders.status_code == 400
        assert "kv_transfer_params" in placeholders.json()["error"]["message"]
