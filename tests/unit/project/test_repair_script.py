"""The root unit's script, with a stand-in for nvidia-smi. No real GPU is ever reset."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.documents import ROOT

GPU, OTHER_GPU, NO_GPU = (f"GPU-5d0a1f6c-0000-4000-8000-00000000000{number}" for number in (1, 2, 3))
NVIDIA_SMI = f"""#!/bin/sh
[ "$2" != {NO_GPU} ] || {{ echo "No devices were found"; exit 6; }}
shift 2
case "$1" in --query-gpu=*) echo "$PERSISTENCE"; exit ;; esac
echo "$*" >>"${{0%/*}}/calls"
[ "$1" != --gpu-reset ] || [ -z "$ERROR" ] || {{ echo "$ERROR"; exit 255; }}
"""


class Unit:
    def __init__(self, directory):
        self.directory = directory
        (directory / "nvidia-smi").write_text(NVIDIA_SMI)
        (directory / "nvidia-smi").chmod(0o755)
        (directory / "calls").touch()

    def ask(self, line=f"reset {GPU}", **changes):
        """Return whether the answer is success."""
        env = {"PATH": f"{self.directory}:{os.defpath}", "RUNTIME_DIRECTORY": str(self.directory), "GPUS": "all"}
        env = {name: value for name, value in (env | changes).items() if value is not None}
        command = "sh", ROOT / "systemd/repair-gpu.sh"
        answer = subprocess.run(command, input=f"{line}\n", env=env, capture_output=True, text=True, check=False).stdout
        assert answer == "done\n" or answer.startswith("failed: ")
        return answer == "done\n"

    @property
    def calls(self):
        return ",".join((self.directory / "calls").read_text().splitlines())


@pytest.fixture
def unit(tmp_path):
    return Unit(tmp_path)


@pytest.mark.parametrize(
    ("line", "environment", "is_done", "calls"),
    [
        (f"reset {GPU}", {"PERSISTENCE": "Enabled"}, True, "-pm 0,--gpu-reset,-pm 1"),
        (f"reset {GPU}", {"PERSISTENCE": "Disabled"}, True, "--gpu-reset"),
        (f"reset {GPU}", {"PERSISTENCE": "Enabled", "ERROR": "in use; not done"}, False, "-pm 0,--gpu-reset,-pm 1"),
        (f"reset {GPU}", {"GPUS": f"{OTHER_GPU} {GPU}"}, True, "--gpu-reset"),
        (f"reset {GPU}", {"GPUS": f"{GPU},{OTHER_GPU}"}, True, "--gpu-reset"),
        (f"reset {GPU}", {"GPUS": OTHER_GPU}, False, ""),
        (f"reset {GPU}", {"GPUS": None}, False, ""),
        (f"reset {GPU}", {"RUNTIME_DIRECTORY": "/dev/null"}, False, ""),
        (f"reset {NO_GPU}", {}, False, ""),
        (f"reset {GPU} -r", {}, False, ""),
        ("reset 0", {}, False, ""),
        (f"reboot {GPU}", {"REBOOT_COMMAND": 'echo reboot >"$RUNTIME_DIRECTORY/calls"'}, False, ""),
    ],
)
def test_requests(unit, line, environment, is_done, calls):
    assert (unit.ask(line, **environment), unit.calls) == (is_done, calls)


def test_each_gpu_has_three_attempts_even_if_they_fail_or_overlap(unit):
    assert not unit.ask(ERROR="in use")
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(unit.ask, [f"reset {GPU}"] * 4)) == 2
    assert unit.calls.count("--gpu-reset") == 3
    assert unit.ask(f"reset {OTHER_GPU}")


def test_attempts_expire_by_uptime(unit):
    (unit.directory / "cut").write_text('#!/bin/sh\necho "$UPTIME"\n')
    (unit.directory / "cut").chmod(0o755)
    answers = [unit.ask(UPTIME=str(uptime)) for uptime in (10, 20, 30, 86_409, 86_410, 86_411)]
    assert answers == [True, True, True, False, True, False]


@pytest.mark.parametrize("damage", [Path.mkdir, lambda path: path.write_text("?\n" * 3)], ids=["directory", "text"])
def test_no_reset_without_a_usable_record(unit, damage):
    damage(unit.directory / GPU)
    assert not unit.ask() and not unit.calls
