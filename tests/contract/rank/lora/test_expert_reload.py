"""With LoRA, the loaders of DeepSeek, Hunyuan and Llama 4 look for experts in a wrapper that they do not have."""

import pytest

from tests.support import fork_server

pytestmark = pytest.mark.contract


def test_rank_with_lora_reloads_its_experts(tmp_path):
    result = fork_server.run_for_json("tests.contract.rank.lora.reloading_rank", str(tmp_path), timeout_s=280)
    assert result["erased"] > 0 and result["wrong"] == 0
