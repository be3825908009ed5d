"""A single rank runs like plain vLLM if it stays alone, and is ready for a peer if the group may grow."""

from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.rank.single_rank import TOKENS
from tests.support import fork_server

pytestmark = pytest.mark.contract

TIMEOUT_S = 180
LAYERS = 4  # of the bundled model


def build_rank(scratch: Path, max_ranks: int) -> dict[str, Any]:
    args = (str(BUNDLED_MODEL), str(scratch), str(max_ranks))
    result = fork_server.run_for_json("tests.contract.rank.single_rank", *args, timeout_s=TIMEOUT_S)
    late_modules, replaced_again = result.pop("late")
    assert late_modules < 30 and not replaced_again, "each rank would repeat this after its fork"
    return result


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return build_rank(tmp_path_factory.mktemp("alone"), 1)


@pytest.fixture(scope="module")
def growing(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    return build_rank(tmp_path_factory.mktemp("growing"), 2)


def test_rank_that_stays_alone_runs_without_eplb(alone: dict[str, Any]) -> None:
    assert (alone["balanced"], alone["tables"], alone["alone"]) == (False, 0, [TOKENS] * LAYERS)


def test_rank_that_started_alone_exchanges_tokens_with_a_peer(growing: dict[str, Any]) -> None:
    assert (growing["balanced"], growing["tables"]) == (True, LAYERS)
    assert (growing["alone"], growing["with_peer"]) == ([TOKENS] * LAYERS, [2 * TOKENS] * LAYERS)


@pytest.mark.parametrize("rank", ["alone", "growing"])
def test_injected_fault_names_what_the_weight_check_finds(rank: str, request: pytest.FixtureRequest) -> None:
    """The drill compares the two, and the names of expert tensors differ with and without EPLB."""
    damage = request.getfixturevalue(rank)["damage"]
    assert damage["injected"] and all(".layers.1." in name for name in damage["injected"])
    assert damage["found"] and all(name.startswith(tuple(damage["injected"])) for name in damage["found"]), damage


def test_shared_state_is_hashed_only_if_a_light_start_is_possible(growing: dict[str, Any]) -> None:
    unquantized, quantized = growing["shared_state"]
    assert unquantized and not quantized
