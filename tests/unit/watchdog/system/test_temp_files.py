"""The temporary files of a killed writer are removed by the next one."""

import os

from watchdog.policy.state import write_atomically
from watchdog.system.temp_files import remove_stale_temp_files

NODE = os.uname().nodename
DEAD_PID = 2**22  # above the largest pid


def test_first_write_removes_only_files_of_dead_local_writers(tmp_path):
    kept = {f".state.json.{NODE}.{os.getppid()}", f".state.json.other-{NODE}.{DEAD_PID}", f".mine.{NODE}.{DEAD_PID}"}
    for name in (*kept, f".state.json.{NODE}.{DEAD_PID}"):
        (tmp_path / name).touch()
    write_atomically(tmp_path / "state.json", b"{}")
    assert set(os.listdir(tmp_path)) == {*kept, "state.json"}


def test_directory_of_a_killed_build_is_removed(tmp_path):
    (scratch := tmp_path / f".build.{NODE}.{DEAD_PID}-x_1y").mkdir()
    (scratch / "half.so").touch()
    remove_stale_temp_files(tmp_path / "build")
    assert not os.listdir(tmp_path)
