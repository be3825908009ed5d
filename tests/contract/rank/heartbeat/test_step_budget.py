"""The step cost model that is derived from vLLM's configuration."""

import pytest

from elastic_daemon.rank.heartbeat.step_budget import MAX_LAYERS_BETWEEN_COLLECTIVES, StepCostModel
from elastic_daemon.settings.schema import BUNDLED_MODEL
from elastic_daemon.vllm_compat.config.accept_or_refuse import build_deployment
from tests.contract.models.draft_models import drafting_flags

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.mark.parametrize(
    ("method", "layers"), [("ngram", 0), ("eagle3", 1), ("mtp", 1), ("draft_model", 4), ("dense", 28 * 4**2)]
)
def test_draft_model_counts_in_layers_of_the_target(method, layers, tmp_path):
    flags = drafting_flags(method, tmp_path / "model")
    config = build_deployment(["--model", str(BUNDLED_MODEL), *flags], 2, 1, "cpu").config
    cost = StepCostModel.from_config(config)
    assert cost.layers_between_collectives == MAX_LAYERS_BETWEEN_COLLECTIVES + layers
    assert cost.num_layers == config.model_config.get_total_num_hidden_layers() + layers
