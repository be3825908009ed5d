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


def test_rank_that_stays_alone_runs_without_eplb(tmp_path: Path) -> None:
    assert build_rank(tmp_path, 1) == {"balanced": False, "tables": 0, "alone": [TOKENS] * LAYERS}


def test_rank_that_started_alone_exchanges_tokens_with_a_peer(tmp_path: Path) -> None:
    result = build_rank(tmp_path, 2)
    assert result == {
        "balanced": True,
        "tables": LAYERS,
        "alone": [TOKENS] * LAYERS,
        "with_peer": [2 * TOKENS] * LAYERS,
    }
