"""Settings and fixtures shared by all tests."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.environment import SETTINGS
from tests.support.turns import WAITING, parse_turns, turn_of

os.environ.update(SETTINGS)

# Test machines are shared and sometimes slow, so a deadline would only make tests flaky.
settings.register_profile(
    "elastic",
    max_examples=40,
    deadline=None,
    derandomize=True,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.register_profile("deep", settings.get_profile("elastic"), max_examples=2000, derandomize=False)
settings.load_profile("elastic")
# Otherwise Hypothesis draws examples from the constants of all modules that a worker has imported, which vary.
providers.is_local_module_file = lambda _: False

MARKER_STAGES = {
    "smoke": ("e2e",),
    "multimodal": ("chaos",),
    "serial": ("chaos",),
    "newer_vllm": ("contract", "e2e", "chaos"),
}
"""The stages in which scripts/test.sh looks for each marker."""

SELECTED_TURNS = parse_turns(os.environ.get("TEST_TURN", ""))


def pytest_itemcollected(item: pytest.Item) -> None:
    _check_markers(item)
    if turn := turn_of(item.path.relative_to(Path(__file__).parents[1]).as_posix()):
        item.add_marker(pytest.mark.feature)
        if turn not in SELECTED_TURNS:  # a skip is in the reports, unlike a deselection
            item.add_marker(pytest.mark.skip(reason=f"{WAITING}{turn}"))


def _check_markers(item: pytest.Item) -> None:
    """Reject marker combinations that would drop a test from its suite."""
    markers = {marker.name for marker in item.iter_markers()}
    if "multimodal" in markers and "slow" not in markers:
        raise pytest.UsageError(f"{item.nodeid}: the marker multimodal requires the marker slow")
    stage = item.path.relative_to(Path(__file__).parent).parts[0]
    for name in markers & MARKER_STAGES.keys():
        if stage not in MARKER_STAGES[name]:
            raise pytest.UsageError(f"{item.nodeid}: no suite looks for the marker {name} in tests/{stage}")


@pytest.fixture
def clean_environment(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    """Remove the environment variables of any daemon that runs on this machine."""
    for name in list(os.environ):
        if name.startswith("ELASTIC_") or name in ("RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR"):
            monkeypatch.delenv(name)
    yield monkeypatch


@pytest.fixture
def socket_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a short path, because Unix socket paths are limited to 107 bytes."""
    return tmp_path_factory.mktemp("s", numbered=True)


@pytest.fixture(scope="session")
def checkpoint_cache(tmp_path_factory: pytest.TempPathFactory):
    from tests.support.checkpoints import Checkpoints

    base = tmp_path_factory.getbasetemp()
    run_dir = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base  # each worker has a subdirectory
    return Checkpoints(run_dir / "checkpoints")
