"""A model with a LoRA adapter says what its checkpoint says once the adapter has been added to it."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.lora import manager
from elastic_daemon.rank.lora.manager import DenseLoRAModelManager, ElasticWorkerLoRAManager
from tests.contract.rank.tensor_parallel.test_tp_ranks import assert_same
from tests.contract.rank.tensor_parallel.tp_ranks import told

pytestmark = [pytest.mark.contract, pytest.mark.timeout(900)]

COMPARED = {
    "llama4:1": "rows in another order",
    "gemma4:1": "keys that are the values",
    "dots1:1": "layers with two names",
    "k2_whole:1": "weights that are copied but stay the same",
    "added:1": "code that takes a weight and adds its adapters",
}
REFUSED = {
    "k2_half:1": "alters model.layers.0.self_attn.k_proj.weight",
    "scaled:1": "alters model.layers.0.mlp.gate.weight",
    "passed_over:1": "computes with the weight of model.layers.0.self_attn.k_proj past",
}


@pytest.fixture(scope="module")
def answers(tmp_path_factory):
    return told("tests.contract.rank.lora.merged_adapters", str(tmp_path_factory.mktemp("merged")), *COMPARED, *REFUSED)


@pytest.mark.parametrize("asked", COMPARED, ids=COMPARED.values())
@pytest.mark.slow
@pytest.mark.ci
def test_an_adapter_follows_the_weights_that_it_was_made_for(answers, asked):
    found = answers[asked]
    assert isinstance(found["adapted"], list) and isinstance(found["merged"], list), found
    assert_same(found["adapted"], found["merged"])


@pytest.mark.parametrize("asked", REFUSED)
def test_an_adapter_is_refused_where_it_would_not_follow_them(answers, asked):
    found = answers[asked]
    assert isinstance(found["merged"], list), found
    assert f"--lora-modules adapter: vLLM {REFUSED[asked]}" in str(found["adapted"])


def test_no_part_of_an_adapter_is_left_out_unasked():
    """vLLM passes over some layers that it could adapt, such as the router of Nemotron."""
    parts = SimpleNamespace(tower_model=["pictures."], connector=[])
    model = SimpleNamespace(get_mm_mapping=lambda: parts)
    config = SimpleNamespace(target_modules=None)
    layers = SimpleNamespace(
        model=model, lora_config=config, _layer_aliases={"o_proj": "o_proj"}, _permute_rows=lambda _, b: b
    )
    layers.find_ignored_layers = partial(DenseLoRAModelManager.find_ignored_layers, layers)
    changed = ("o_proj", "pictures.o_proj", "router")
    adapter = SimpleNamespace(loras={name: SimpleNamespace(lora_b=None) for name in changed})
    with pytest.raises(ConfigError, match=r"leave out what it changes in router$"):
        DenseLoRAModelManager.remap_adapter(layers, adapter)
    config.target_modules = ["o_proj"]
    DenseLoRAModelManager.remap_adapter(layers, adapter)
    assert "o_proj" in adapter.loras


@pytest.mark.parametrize("first", [True, False])
def test_the_first_process_of_a_rank_names_adapters_that_are_served_in_part(first, monkeypatch):
    layers = SimpleNamespace(model=None, _layer_aliases={"o_proj": "o_proj"})
    layers.find_ignored_layers = partial(DenseLoRAModelManager.find_ignored_layers, layers)
    given = {"whole": ["o_proj"], "cut": ["o_proj", "router"]}
    rank = Mock(_adapter_manager=layers, _preloaded_adapters={name: SimpleNamespace(name=name) for name in given})
    monkeypatch.setattr(manager, "_get_adapter_shapes", lambda adapter, _: given[adapter.name])
    monkeypatch.setattr(manager, "get_tp_group", lambda: SimpleNamespace(rank_in_group=0 if first else 1))
    with capture_logs() as logs:
        ElasticWorkerLoRAManager._load_all_once(rank)
    said = ("adapter_served_in_part", "cut", "--lora-target-modules leaves out what it changes in router")
    assert [(line["event"], line["adapter"], line["reason"]) for line in logs] == [said] * first
