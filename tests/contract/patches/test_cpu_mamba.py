"""On CPU, a model with Mamba-2 layers caches the state of a prompt that is longer than a block."""

import pytest

from tests.contract.patches.mamba_rank import TOKENS
from tests.support import fork_server

pytestmark = pytest.mark.contract


def test_long_prompt_gets_the_same_answer_from_the_prefix_cache(tmp_path):
    answers = fork_server.run_for_json("tests.contract.patches.mamba_rank", str(tmp_path), timeout_s=280)
    assert len(answers["computed"]) == TOKENS and answers["cached"] == answers["computed"]
