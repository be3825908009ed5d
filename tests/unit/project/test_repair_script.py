"""The root unit's script, with a stand-in for nvidia-smi. No real GPU is ever reset."""

import os
import subprocess

import pytest

from tests.support.documents import ROOT

GPU = "GPU-5d0a1f6c-0000-4000-8000-000000000001"
NVIDIA_SMI = """#!/bin/sh
shift 2
case "$1" in --query-gpu=*) echo "$PERSISTENCE"; exit ;; esac
echo "$*" >>"$RUNTIME_DIRECTORY/calls"
[ "$1" != --gpu-reset ] || [ -z "$ERROR" ] || { echo "$ERROR"; exit 255; }
"""


@pytest.mark.parametrize(
    ("line", "environment", "is_done", "calls"),
    [
        (f"reset {GPU}", {"PERSISTENCE": "Enabled"}, True, "-pm 0,--gpu-reset,-pm 1"),
        (f"reset {GPU}", {"PERSISTENCE": "Disabled"}, True, "--gpu-reset"),
        (f"reset {GPU}", {"PERSISTENCE": "Enabled", "ERROR": "in use; not done"}, False, "-pm 0,--gpu-reset,-pm 1"),
        (f"reset {GPU} -r", {}, False, ""),
        ("reset 0", {}, False, ""),
        (f"reboot {GPU}", {}, False, ""),
        (f"reboot {GPU}", {"REBOOT_COMMAND": 'echo "$1" >"$RUNTIME_DIRECTORY/calls"'}, True, GPU),
    ],
)
def test_requests(tmp_path, line, environment, is_done, calls):
    (tmp_path / "nvidia-smi").write_text(NVIDIA_SMI)
    (tmp_path / "nvidia-smi").chmod(0o755)
    (tmp_path / "calls").touch()
    environment = {"PATH": f"{tmp_path}:{os.defpath}", "RUNTIME_DIRECTORY": str(tmp_path), **environment}
    command = "sh", ROOT / "systemd/repair-gpu.sh"
    answer = subprocess.run(command, input=f"{line}\n", env=environment, capture_output=True, text=True, check=False)
    assert (answer.stdout.split()[-1] == "done") is is_done
    assert ",".join((tmp_path / "calls").read_text().splitlines()) == calls
