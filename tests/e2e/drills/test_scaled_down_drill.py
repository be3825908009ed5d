"""The scaled-down model drill, on CPU: it passes, and it would detect a single wrong expert."""

import asyncio

import pytest

from tests.support import fork_server, scaled_down_drill

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

MODEL = "Qwen/Qwen3-Coder-480B-A35B-Instruct-FP8"
COMMAND = f"{MODEL} --max-model-len 131072 --enable-expert-parallel --data-parallel-size 8"


def write_model(directory, *corrupted):
    status, output = fork_server.run(
        "tests.contract.models.scaled_down", MODEL, str(directory / MODEL), *corrupted, timeout_s=60
    )
    assert status == 0, output
    return scaled_down_drill.scale_down(COMMAND, directory)


def test_drill_passes_and_detects_a_wrong_expert(tmp_path, monkeypatch):
    monkeypatch.setattr(scaled_down_drill, "PROMPTS", scaled_down_drill.PROMPTS[:4])
    right, wrong = write_model(tmp_path / "right"), write_model(tmp_path / "wrong", "layers.2.mlp.experts.3.down_proj")

    async def run_both_on_stock():
        sides = enumerate((right, wrong))
        return await asyncio.gather(
            *(scaled_down_drill.generate_with_stock(one, "cpu", tmp_path / f"{at}.log") for at, one in sides)
        )

    expected, corrupted = asyncio.run(run_both_on_stock())
    scaled_down_drill.assert_survived(
        right, expected, asyncio.run(scaled_down_drill.run_drill(right, "cpu", tmp_path / "daemon.log"))
    )
    assert scaled_down_drill.logprob_deviation(expected, corrupted) > scaled_down_drill.MAX_DEVIATION
