"""The patch catalog against the installed libraries and against live objects, which a static scan cannot see."""

import importlib
import sys

import pytest

from elastic_daemon import patches
from elastic_daemon.errors import ConfigError
from elastic_daemon.patches import registry
from tests.contract.patches.patched_rank import shadowed_methods
from tests.support import fork_server

pytestmark = [pytest.mark.long, pytest.mark.contract, pytest.mark.newer_vllm]


def test_every_shadowed_method_is_a_registered_patch(tmp_path):
    found = fork_server.run_for_json(
        "tests.contract.patches.patched_rank", str(tmp_path), "--enable-lora", timeout_s=180
    )
    assert found["input_processor.assign_request_id"] == ["frontend.request_checks"]
    assert [method for method, patch_ids in found.items() if not patch_ids] == []


def test_an_unregistered_patch_is_noticed():
    class Scheduler:
        def schedule(self): ...

    scheduler = Scheduler()
    scheduler.schedule = scheduler.callback = print
    assert shadowed_methods(scheduler) == {"schedule": []}


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_the_startup_check_accepts_the_installed_libraries(device, monkeypatch):
    """With all target modules imported, including those of GPU-only patches."""
    required = {key: patch for key, patch in patches.CATALOG.items() if patches.is_needed(key) and not patch.optional}
    for patch in required.values():
        for target in patch.targets:
            importlib.import_module(target.partition(":")[0])
    monkeypatch.setattr(registry, "CATALOG", required)
    patches.check_targets(device)
    monkeypatch.delattr(sys.modules["vllm.renderers.base"], "processor_cache_from_config")
    with pytest.raises(ConfigError, match=r"frontend\.processor_only_cache"):
        patches.check_targets(device)
