"""A model with a LoRA adapter says what its checkpoint says once the adapter has been added to it."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.adapters import DenseLayers
from tests.contract.sharded_ranks import told
from tests.contract.test_sharded_ranks import assert_same

pytestmark = [pytest.mark.contract, pytest.mark.timeout(900)]

COMPARED = {
    "llama4:1": "rows in another order",
    "gemma4:1": "keys that are the values",
    "dots1:1": "layers with two names",
    "k2_whole:1": "weights that are copied but stay the same",
}
ALTERED = "k2_half:1"


@pytest.fixture(scope="module")
def answers(tmp_path_factory):
    return told("tests.contract.merged_adapters", str(tmp_path_factory.mktemp("merged")), *COMPARED, ALTERED)


@pytest.mark.parametrize("asked", COMPARED, ids=COMPARED.values())
def test_an_adapter_follows_the_weights_that_it_was_made_for(answers, asked):
    found = answers[asked]
    assert isinstance(found["adapted"], list) and isinstance(found["merged"], list), found
    assert_same(found["adapted"], found["merged"])


def test_an_adapter_is_refused_where_only_the_weights_would_be_altered(answers):
    found = answers[ALTERED]
    assert isinstance(found["merged"], list), found
    assert "--lora-modules adapter: vLLM alters model.layers.0.self_attn.k_proj.weight" in str(found["adapted"])


def test_no_part_of_an_adapter_is_left_out_unasked():
    """vLLM passes over some layers that it could adapt, such as the router of Nemotron."""
    parts = SimpleNamespace(tower_model=["pictures."], connector=[])
    model = SimpleNamespace(get_mm_mapping=lambda: parts)
    config = SimpleNamespace(target_modules=None)
    layers = SimpleNamespace(model=model, lora_config=config, _known={"o_proj": "o_proj"}, _in_order=lambda _, b: b)
    changed = ("o_proj", "pictures.o_proj", "router")
    adapter = SimpleNamespace(loras={name: SimpleNamespace(lora_b=None) for name in changed})
    with pytest.raises(ConfigError, match=r"leave out what it changes in router$"):
        DenseLayers.fit(layers, adapter)
    config.target_modules = ["o_proj"]
    DenseLayers.fit(layers, adapter)
    assert "o_proj" in adapter.loras
