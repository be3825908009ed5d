"""Defaults and advice that depend on the device and the model."""

import pytest

from elastic_daemon.head.supervisor.start_policy import advise_redundancy, make_startup_config
from elastic_daemon.settings.schema import Settings
from elastic_daemon.wire.zygote_messages import ModelInfo


@pytest.mark.parametrize(
    ("values", "seconds"),
    [({"device": "cuda"}, 1800), ({"device": "cuda", "start_timeout": 300}, 300), ({"device": "cpu"}, 300)],
)
def test_ranks_on_gpus_have_time_to_compile_by_default(values, seconds):
    assert make_startup_config(ModelInfo("m", 16, 6), Settings(**values), 4).policy.start_timeout_s == seconds


@pytest.mark.parametrize(
    ("values", "ranks", "tp_size", "advice"),
    [
        ({"data_parallel_size": 1}, 1, 8, "--data-parallel-size 8 --tensor-parallel-size 1"),
        ({"data_parallel_size": 1}, 1, 1, "--data-parallel-size 2"),
        ({"data_parallel_size": 8, "survive_losses": 0}, 8, 1, "--survive-losses 1"),
        ({"data_parallel_size": 8}, 8, 1, "--eplb-config.num_redundant_experts 40"),
        ({"data_parallel_size": 8}, 7, 1, "elastic-daemon scale 8"),
    ],
)
def test_group_without_redundancy_is_told_how_to_get_it(values, ranks, tp_size, advice):
    assert advice in advise_redundancy(Settings(**values), ranks, 256, tp_size)
