"""The scaled-down model drill, on CPU: it passes, and it would detect a single wrong expert."""

import asyncio

import pytest

from tests import nursery, twin_drill

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

MODEL = "Qwen/Qwen3-Coder-480B-A35B-Instruct-FP8"
COMMAND = f"{MODEL} --max-model-len 131072 --enable-expert-parallel --data-parallel-size 8"


def write_model(directory, *corrupted):
    status, output = nursery.run("tests.contract.twins", MODEL, str(directory / MODEL), *corrupted, timeout_s=60)
    assert status == 0, output
    return twin_drill.scaled(COMMAND, directory)


def test_drill_passes_and_detects_a_wrong_expert(tmp_path, monkeypatch):
    monkeypatch.setattr(twin_drill, "PROMPTS", twin_drill.PROMPTS[:4])
    right, wrong = write_model(tmp_path / "right"), write_model(tmp_path / "wrong", "layers.2.mlp.experts.3.down_proj")

    async def run_both_on_stock():
        sides = enumerate((right, wrong))
        return await asyncio.gather(*(twin_drill.of_stock(one, "cpu", tmp_path / f"{at}.log") for at, one in sides))

    expected, corrupted = asyncio.run(run_both_on_stock())
    twin_drill.assert_survived(right, expected, asyncio.run(twin_drill.drill(right, "cpu", tmp_path / "daemon.log")))
    assert twin_drill.logprob_deviation(expected, corrupted) > twin_drill.MAX_DEVIATION
