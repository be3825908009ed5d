"""A crashing process dumps its stacks and exits without delay."""

import resource
import subprocess
import sys

import pytest

from elastic_daemon.node.processes.startup import CRASH_SIGNALS, NO_CORE_LIMIT

UNLIMITED = resource.RLIM_INFINITY

needs_cores = pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_CORE)[1] != UNLIMITED, reason="cores are limited")


def run(code, directory):
    imports = "import resource, signal; from elastic_daemon.node.processes.startup import *"
    command = [sys.executable, "-c", f"{imports}; {code}"]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize("number", CRASH_SIGNALS)
@pytest.mark.parametrize("before", ["pass", "enable_stack_dumps()"])
def test_library_handler_does_not_delay_crash(tmp_path, number, before):
    library = f"signal.signal({number}, lambda *_: signal.pause())"
    result = run(
        f"disable_core_dumps(); {before}; {library}; enable_stack_dumps(); signal.raise_signal({number})", tmp_path
    )
    assert result.returncode == -number
    assert result.stderr.count("Fatal Python error") == 1


@needs_cores
@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ((UNLIMITED, UNLIMITED), NO_CORE_LIMIT),
        ((0, UNLIMITED), NO_CORE_LIMIT),
        ((0, 0), 0),
        ((1 << 40, UNLIMITED), 1 << 40),
    ],
)
def test_only_explicit_limit_keeps_core_dumps(tmp_path, given, expected):
    limit = "resource.RLIMIT_CORE"
    result = run(
        f"resource.setrlimit({limit}, {given}); disable_core_dumps(); print(resource.getrlimit({limit}))", tmp_path
    )
    assert result.stdout.strip() == str((expected, given[1])), result.stderr
