"""In CI, the tests of features take turns. All other tests run on every commit.

TEST_TURN is a turn from 1 to 4, or `all`. Without it, pytest runs all turns, and CI the turn of its commit, which
`python -m tests.support.turns` prints.
"""

import os
import subprocess
import zlib

TURNS = (1, 2, 3, 4)
WAITING = "waits for turn "
"""The start of the reason for which a test of another turn is skipped."""

FEATURES = (
    "tests/chaos/features/",
    "tests/chaos/integrity/",
    "tests/e2e/api/",
    "tests/e2e/cli/test_documented_commands.py",
    "tests/e2e/model_support/test_s3_models.py",
    "tests/e2e/observability/",
)
"""Never list tests of rank faults, GPU health, scaling, the lifecycle, nodes, the gateway or systemd."""


def turn_of(path: str) -> int | None:
    """Return the turn of a test file, or None if it always runs. A file is never split: its tests share daemons."""
    return TURNS[zlib.crc32(path.encode()) % len(TURNS)] if path.startswith(FEATURES) else None


def turn_of_commit(commit: str) -> int:
    return TURNS[int(commit, 16) % len(TURNS)]


def parse_turns(value: str) -> tuple[int, ...]:
    """Return the turns that a value of TEST_TURN selects."""
    if value in ("", "all"):
        return TURNS
    if value not in map(str, TURNS):
        raise ValueError(f"TEST_TURN must be a number from 1 to {len(TURNS)}, or `all`, not {value!r}")
    return (int(value),)


if __name__ == "__main__":
    if chosen := os.environ.get("TEST_TURN"):
        parse_turns(chosen)
    print(chosen or turn_of_commit(subprocess.check_output(["git", "rev-parse", "HEAD"], text=True)))
