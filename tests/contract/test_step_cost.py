"""What a rank reads of vLLM's configuration for the time that its steps may take."""

import pytest

from elastic_daemon.rank.step_cost import STRETCH, StepCost
from elastic_daemon.settings.settings import BUNDLED_MODEL
from elastic_daemon.vllm_compat.configure import configure
from tests.contract.drafting_models import drafting_flags

pytestmark = [pytest.mark.contract, pytest.mark.newer_vllm]


@pytest.mark.parametrize(
    ("method", "layers"), [("ngram", 0), ("eagle3", 1), ("mtp", 1), ("draft_model", 4), ("dense", 28 * 4**2)]
)
def test_a_model_that_drafts_counts_in_layers_of_the_one_that_serves(method, layers, tmp_path):
    flags = drafting_flags(method, tmp_path / "model")
    config = configure(["--model", str(BUNDLED_MODEL), *flags], 2, 1, "cpu").config
    cost = StepCost.of(config)
    assert cost.stretch == STRETCH + layers
    assert cost.layers == config.model_config.get_total_num_hidden_layers() + layers
