"""The zygote applies, checks and fingerprints patches before it forks."""

import sys

import pytest
from vllm.v1.core import kv_cache_coordinator

from elastic_daemon.errors import ConfigError
from elastic_daemon.node.zygote import imports, model
from elastic_daemon.patches import registry
from elastic_daemon.settings.schema import BUNDLED_MODEL, Device
from elastic_daemon.wire.zygote_messages import Configure

pytestmark = pytest.mark.contract


def test_a_missing_target_of_a_later_patch_stops_the_start(monkeypatch):
    monkeypatch.setattr("elastic_daemon.rank.preload.preload_for_ranks", lambda _: None)  # it would patch this process
    monkeypatch.delattr(kv_cache_coordinator, "partial_hash_hits_enabled")
    with pytest.raises(ConfigError, match=r"scheduler\.partial_hit_capacity"):
        model.configure_model(Configure(("--model", str(BUNDLED_MODEL)), 2, 2, 1, Device("cpu"), 1), {}, print)


def test_ray_cannot_be_imported(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)  # restores the entry afterwards
    del sys.modules["ray"]
    monkeypatch.setattr(registry, "_claimed", {})
    imports.import_engine()
    with pytest.raises(ImportError):
        import ray  # noqa: F401
