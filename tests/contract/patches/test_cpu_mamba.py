"""On CPU, Mamba-2 layers must not offer state checkpoints inside a step."""

import pytest
from vllm.model_executor.layers.mamba.abstract import MambaBase
from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2

from elastic_daemon.patches import cpu
from elastic_daemon.vllm_compat.versions import V0_36
from tests.contract.rank.installed import has

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


def test_the_layer_falls_back_to_the_base_class_that_offers_none(undo_patches):
    method = "get_cache_checkpoint_alignment" if has(V0_36) else "get_kv_cache_spec"
    assert getattr(MambaMixer2, method) is not getattr(MambaBase, method), "vLLM no longer needs the patch"
    cpu.install()
    assert getattr(MambaMixer2, method) is getattr(MambaBase, method)
