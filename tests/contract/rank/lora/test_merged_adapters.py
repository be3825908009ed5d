"""A model with a LoRA adapter gives the same output as a checkpoint with that adapter merged in."""

import re
from types import SimpleNamespace

import pytest

from elastic_daemon.errors import ConfigError
from elastic_daemon.rank.lora.manager import DenseLoRAModelManager
from tests.contract.rank.same_outputs import assert_same
from tests.contract.rank.tensor_parallel.tp_ranks import run_for_results

pytestmark = [pytest.mark.slow, pytest.mark.contract, pytest.mark.timeout(900)]

COMPARED = {
    "llama4:1": "permuted rows",
    "gemma4:1": "K is also V",
    "dots1:1": "layers with two names",
    "k2_whole:1": "weights copied unchanged",
    "added:1": "custom kernel that applies adapters",
}
REJECTED = {
    "k2_half:1": r"model\.layers\.0\.self_attn\.k_proj\.weight ",
    "scaled:1": r"model\.layers\.0\.mlp\.gate\.weight ",
    "bypassed:1": r"model\.layers\.0\.self_attn\.k_proj ",
}


@pytest.fixture(scope="module")
def reports(tmp_path_factory):
    return run_for_results(
        "tests.contract.rank.lora.merged_adapters", str(tmp_path_factory.mktemp("merged")), *COMPARED, *REJECTED
    )


@pytest.mark.parametrize("case", COMPARED, ids=COMPARED.values())
def test_adapter_matches_merged_checkpoint(reports, case):
    report = reports[case]
    assert isinstance(report["adapted"], list) and isinstance(report["merged"], list), report
    assert_same(report["adapted"], report["merged"])


@pytest.mark.parametrize("case", REJECTED)
def test_adapter_is_rejected_if_weight_is_transformed_or_bypassed(reports, case):
    report = reports[case]
    assert isinstance(report["merged"], list), report
    assert re.search(f"--lora-modules adapter: .*{REJECTED[case]}", str(report["adapted"]))


def test_ignored_adapter_layer_is_rejected_without_target_modules():
    """vLLM skips some layers that it could adapt, such as Nemotron's router."""
    parts = SimpleNamespace(tower_model=["vision."], connector=[])
    model = SimpleNamespace(get_mm_mapping=lambda: parts)
    config = SimpleNamespace(target_modules=None)
    model_manager = SimpleNamespace(
        model=model, lora_config=config, _layer_aliases={"o_proj": "o_proj"}, _permute_rows=lambda _, b: b
    )
    targets = ("o_proj", "vision.o_proj", "router")
    adapter = SimpleNamespace(loras={name: SimpleNamespace(lora_b=None) for name in targets})
    with pytest.raises(ConfigError, match=r" router$"):
        DenseLoRAModelManager.remap_adapter(model_manager, adapter)
    config.target_modules = ["o_proj"]
    with pytest.raises(ConfigError, match=r"--lora-target-modules .* router$"):
        DenseLoRAModelManager.remap_adapter(model_manager, adapter)
