"""Blocks of the KV cache and copies of experts in one file system."""

from pathlib import Path

import pytest
from structlog.testing import capture_logs

from elastic_daemon.host.offloading_room import warn_of_shared_room
from elastic_daemon.settings.settings import Settings

SIZE = ("--kv-offloading-size", "8")


@pytest.mark.parametrize(
    ("given", "together", "said"),
    [
        ({"engine_flags": SIZE}, True, 1),
        ({"engine_flags": ("--kv-transfer-config", '{"kv_connector": "OffloadingConnector"}')}, True, 1),
        ({"engine_flags": ("--kv-transfer-config", '{"kv_connector": "SimpleCPUOffloadConnector"}')}, True, 1),
        ({"engine_flags": ("--kv-transfer-config", '{"kv_connector": "NixlConnector"}')}, True, 0),
        ({"engine_flags": SIZE}, False, 0),
        ({"engine_flags": SIZE, "device": "cpu"}, True, 0),
        ({"engine_flags": SIZE, "host_expert_copies": "off"}, True, 0),
        ({}, True, 0),
    ],
)
def test_copies_that_may_take_the_room_of_a_lost_rank_are_named(tmp_path, given, together, said):
    settings = Settings(**{"device": "cuda", "data_parallel_size": 2, "runtime_dir": tmp_path} | given)
    with capture_logs() as logs:
        warn_of_shared_room(settings, tmp_path if together else Path("/proc"))
    assert [line["event"] for line in logs] == ["rank_may_not_return"] * said
