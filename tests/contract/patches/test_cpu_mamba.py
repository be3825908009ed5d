"""On CPU, Mamba-2 layers must not offer state checkpoints inside a step."""

import pytest
from vllm.model_executor.layers.mamba.abstract import MambaBase
from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2

from elastic_daemon.patches import cpu

pytestmark = pytest.mark.contract


def test_the_layer_falls_back_to_the_base_class_that_offers_none(undo_patches):
    assert MambaMixer2.get_kv_cache_spec is not MambaBase.get_kv_cache_spec, "vLLM no longer needs the patch"
    cpu.install()
    assert MambaMixer2.get_kv_cache_spec is MambaBase.get_kv_cache_spec
