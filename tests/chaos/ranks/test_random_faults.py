"""The chaos benchmark: random faults of all kinds under requests of all kinds. A failure prints its seed."""

import subprocess
import sys

import pytest

from tests.support.lora_adapters import write_adapter

pytestmark = [pytest.mark.chaos, pytest.mark.serial, pytest.mark.timeout(1800)]


@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param(("--minutes", "2", "--seed", "25"), id="fixed-seed"),
        pytest.param(("--minutes", "10"), id="random-seed", marks=pytest.mark.slow),
    ],
)
def test_every_request_ends_correctly_under_random_faults(arguments):
    assert subprocess.run([sys.executable, "-m", "bench.chaos", *arguments], check=False).returncode == 0


@pytest.mark.slow
def test_no_false_alarm_while_adapters_take_turns(tmp_path):
    """The adapters share one slot, so its bytes keep changing."""
    adapters = [str(write_adapter(tmp_path / str(seed), seed)) for seed in (1, 2)]
    command = [sys.executable, "-m", "bench.chaos", "--minutes", "10", "--lora", *adapters]
    assert subprocess.run(command, check=False).returncode == 0
