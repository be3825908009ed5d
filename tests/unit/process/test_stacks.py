"""A process that crashes writes its stacks, and ends."""

import resource
import subprocess
import sys

import pytest

from elastic_daemon.process.startup import CRASH_SIGNALS, NO_CORE_LIMIT

UNLIMITED = resource.RLIM_INFINITY

needs_cores = pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_CORE)[1] != UNLIMITED, reason="cores are limited")


def run(code, directory):
    imports = "import resource, signal; from elastic_daemon.process.startup import *"
    command = [sys.executable, "-c", f"{imports}; {code}"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize("number", CRASH_SIGNALS)
@pytest.mark.parametrize("before", ["pass", "enable_stack_dumps()"])
def test_no_handler_of_a_library_holds_up_the_end(tmp_path, number, before):
    library = f"signal.signal({number}, lambda *_: signal.pause())"
    ended = run(
        f"disable_core_dumps(); {before}; {library}; enable_stack_dumps(); signal.raise_signal({number})", tmp_path
    )
    assert ended.returncode == -number
    assert ended.stderr.count("most recent call first") == 1


@needs_cores
@pytest.mark.parametrize(
    ("given", "then"),
    [
        ((UNLIMITED, UNLIMITED), NO_CORE_LIMIT),
        ((0, UNLIMITED), NO_CORE_LIMIT),
        ((0, 0), 0),
        ((1 << 40, UNLIMITED), 1 << 40),
    ],
)
def test_only_a_limit_of_some_size_asks_for_cores(tmp_path, given, then):
    limit = "resource.RLIMIT_CORE"
    ended = run(
        f"resource.setrlimit({limit}, {given}); disable_core_dumps(); print(resource.getrlimit({limit}))", tmp_path
    )
    assert ended.stdout.strip() == str((then, given[1])), ended.stderr
