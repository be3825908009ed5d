"""Code of models may copy the configuration of a rank, which vLLM validates again then."""

from __future__ import annotations

import pytest
from vllm.config import replace

from elastic_daemon.settings.settings import BUNDLED_MODEL
from elastic_daemon.vllm_compat.configure import configure
from elastic_daemon.vllm_compat.rank_config import for_rank
from elastic_daemon.vllm_compat.rank_plan import RankPlan

pytestmark = pytest.mark.contract


def shared_parts(config):
    parts = (config.parallel_config, config.scheduler_config, config.compilation_config, config.kv_transfer_config)
    return [repr(vars(part)) for part in parts if part is not None]


@pytest.mark.parametrize(
    ("flags", "members", "shards"),
    [
        pytest.param((), (0, 1), 1, id="with a peer"),
        pytest.param((), (0,), 1, id="before it has one"),
        pytest.param(("--tensor-parallel-size", "2"), (0, 1), 2, id="of two processes"),
        pytest.param(("--tensor-parallel-size", "2"), (0,), 1, id="on fewer than usual"),
        pytest.param(("--kv-offloading-size", "1"), (0, 1), 1, id="with our connector"),
    ],
)
def test_a_copy_is_taken_and_changes_nothing(flags, members, shards, tmp_path):
    deployment = configure(["--model", str(BUNDLED_MODEL), *flags], 2, 1, "cpu")
    config = for_rank(deployment.config, RankPlan(0, members, deployment.slots, str(tmp_path), shards=shards))
    before = shared_parts(config)
    of_language_model = config.with_hf_config(config.model_config.hf_config)
    for copy in (of_language_model, replace(of_language_model), replace(config)):
        assert copy.parallel_config.enable_eplb
        assert shared_parts(copy) == before
