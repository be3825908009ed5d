"""A group of one: as vLLM has it where that is for good, and ready for a second rank where one may come."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from elastic_daemon.settings.schema import BUNDLED_MODEL
from tests.contract.rank.single_rank import TOKENS
from tests.support import fork_server

pytestmark = pytest.mark.contract

LIMIT_S = 180
LAYERS = 4
"""Of the bundled model."""


def built(scratch: Path, max_ranks: int) -> dict[str, Any]:
    arguments = (str(BUNDLED_MODEL), str(scratch), str(max_ranks))
    found = fork_server.run_for_json("tests.contract.rank.single_rank", *arguments, timeout_s=LIMIT_S)
    late_modules, replaced_again = found.pop("late")
    assert late_modules < 30 and not replaced_again, "each rank would do it after its fork"
    return found


def test_a_rank_that_stays_alone_computes_as_vllm_does(tmp_path: Path) -> None:
    assert built(tmp_path, 1) == {"balanced": False, "tables": 0, "alone": [TOKENS] * LAYERS}


def test_a_rank_that_began_alone_shares_its_tokens_with_the_next(tmp_path: Path) -> None:
    found = built(tmp_path, 2)
    assert found == {
        "balanced": True,
        "tables": LAYERS,
        "alone": [TOKENS] * LAYERS,
        "beside": [2 * TOKENS] * LAYERS,
    }
