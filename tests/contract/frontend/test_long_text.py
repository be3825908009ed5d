"""Cutting a long text before it is tokenized changes no token that vLLM keeps."""

import pytest
from transformers import AutoTokenizer
from vllm.renderers.params import TokenizeParams

from elastic_daemon.frontend.sandbox.long_text import prepare_text_for_tokenizing
from elastic_daemon.settings.schema import BUNDLED_MODEL

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.newer_vllm]

TEXT = "".join(f"add {number} + 1 " for number in range(30_000))


@pytest.mark.parametrize("side", [None, "left", "right"])
@pytest.mark.parametrize("default_side", ["left", "right"])
@pytest.mark.parametrize("keep", [-1, 100])
def test_cut_text_gives_the_tokens_of_the_whole_text(keep, side, default_side):
    tokenizer = AutoTokenizer.from_pretrained(BUNDLED_MODEL, truncation_side=default_side)
    tokenizer.max_chars_per_token = 1024
    params = TokenizeParams(2048, truncate_prompt_tokens=keep, truncation_side=side)
    prepare_text_for_tokenizing()
    part = params.apply_pre_tokenization(tokenizer, {"prompt": TEXT})["prompt"]
    assert len(part) < len(TEXT) / 4

    def tokenize(text):
        tokens = tokenizer(text, **params.get_encode_kwargs())["input_ids"]
        return params.apply_post_tokenization(tokenizer, {"prompt_token_ids": tokens})

    assert tokenize(part) == tokenize(TEXT)
