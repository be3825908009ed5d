"""The manual's recipe for LiteLLM in front of the gateway, through a kill."""

import os
import signal
import subprocess

import httpx
import openai
import pytest

from bench.lib.ports import find_free_ports
from tests.e2e.cluster import PROMPTS
from tests.support.documents import ROOT
from tests.support.gateway import Gateway
from tests.support.tools import require

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

KEY = "sk-a-key-for-the-clients-of-the-router"
BUNDLED_DATA = ("ANTHROPIC_BETA_HEADERS", "AUTOROUTER_PRESETS", "BLOG_POSTS", "MODEL_COST_MAP", "POLICY_TEMPLATES")
"""LiteLLM would download these."""


def test_a_stream_through_litellm_survives_a_front_end(daemon, tmp_path):
    require("litellm")
    port, [front_end] = find_free_ports(1), daemon.reset().find_processes("front end")
    url = f"http://127.0.0.1:{port}"

    def chat(client, during=lambda: None):
        messages, text = [{"role": "user", "content": PROMPTS[0].removesuffix(" =")}], ""
        options = {"max_tokens": 300, "temperature": 0, "stream": True, "extra_body": {"ignore_eos": True}}
        for number, chunk in enumerate(client.chat.completions.create(model="tiny-moe", messages=messages, **options)):
            text += "".join(choice.delta.content or "" for choice in chunk.choices)
            if number == 3:
                during()
        return text

    with Gateway(tmp_path, daemon.url) as gateway, (tmp_path / "litellm.log").open("w") as log:
        environment = {"GATEWAY_API_BASE": f"{gateway.url}/v1", "ELASTIC_API_KEY": "none", "LITELLM_MASTER_KEY": KEY}
        environment |= {f"LITELLM_LOCAL_{name}": "True" for name in BUNDLED_DATA} | {"PATH": os.environ["PATH"]}
        command = "litellm", "--config", ROOT / "deploy/litellm/config.yaml", "--host", "127.0.0.1", "--port", str(port)
        with subprocess.Popen(command, env=environment, stdout=log, stderr=log, cwd=tmp_path) as router:
            try:
                daemon.wait_for(lambda: router.poll() is not None or httpx.get(f"{url}/health/liveliness"), 180)
                with openai.OpenAI(base_url=f"{url}/v1", api_key=KEY, max_retries=0) as client:
                    expected = chat(client)
                    assert chat(client, lambda: os.kill(front_end, signal.SIGKILL)) == expected != ""
            finally:
                router.kill()
        assert gateway.count("requests_moved_total") == 1
